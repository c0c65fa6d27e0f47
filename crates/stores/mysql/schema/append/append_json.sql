-- Appends one event with a JSON payload and a new id, in the caller's transaction.
{create_procedure} postrider_append_json(
    p_key LONGTEXT CHARSET utf8mb4, p_topic LONGTEXT CHARSET utf8mb4,
    p_type LONGTEXT CHARSET utf8mb4, p_payload LONGTEXT CHARSET utf8mb4)
BEGIN
    -- Warning 1366 means that the server may have damaged an argument while converting it to
    -- utf8mb4. It must be read first, because any other statement can clear the warnings.
    GET DIAGNOSTICS @postrider_warnings = NUMBER;
    GET DIAGNOSTICS CONDITION @postrider_warnings
        @postrider_errno = MYSQL_ERRNO, @postrider_warning = MESSAGE_TEXT;
    IF @postrider_warnings > 0 AND @postrider_errno = 1366 AND @@error_count = 0 THEN
        CALL postrider_check_conversion(@postrider_warning);
    END IF;
    IF JSON_VALID(p_payload) IS NOT TRUE THEN
        CALL postrider_refuse(
            'the payload is not JSON, or nested too deeply; correct it, or call postrider_append',
            'append.invalid');
    END IF;
    BEGIN
        DECLARE v_id CHAR(36) CHARSET utf8mb4;
        CALL postrider_append_event(p_key, p_topic, p_type, p_payload, 'application/json', NULL,
            v_id, NULL, NULL);
    END;
END
