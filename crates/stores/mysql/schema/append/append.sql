-- Appends one event in the caller's transaction. The arguments after p_payload may be NULL.
{create_procedure} postrider_append(
    p_key LONGTEXT CHARSET utf8mb4, p_topic LONGTEXT CHARSET utf8mb4,
    p_type LONGTEXT CHARSET utf8mb4, p_payload LONGBLOB, p_content_type LONGTEXT CHARSET utf8mb4,
    p_headers LONGTEXT CHARSET utf8mb4, p_id LONGTEXT CHARSET utf8mb4,
    p_on_duplicate LONGTEXT CHARSET utf8mb4, p_not_before LONGTEXT CHARSET utf8mb4)
BEGIN
    -- Warning 1366 means that the server may have damaged an argument while converting it to
    -- utf8mb4. It must be read first, because any other statement can clear the warnings.
    GET DIAGNOSTICS @postrider_warnings = NUMBER;
    GET DIAGNOSTICS CONDITION @postrider_warnings
        @postrider_errno = MYSQL_ERRNO, @postrider_warning = MESSAGE_TEXT;
    IF @postrider_warnings > 0 AND @postrider_errno = 1366 AND @@error_count = 0 THEN
        CALL postrider_check_conversion(@postrider_warning);
    END IF;
    CALL postrider_append_event(p_key, p_topic, p_type, p_payload,
        IFNULL(p_content_type, 'application/octet-stream'), p_headers, p_id, p_on_duplicate,
        p_not_before);
END
