-- Converts a UUID from its 36 characters to 16 bytes, or fails with the error code p_code.
{create_procedure} postrider_parse_id(
    p_text LONGTEXT CHARSET utf8mb4, p_code TEXT CHARSET utf8mb4, OUT p_id BINARY(16))
BEGIN
    IF p_text IS NULL OR LENGTH(p_text) <> 36
        OR p_text NOT REGEXP '^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){4}[0-9a-fA-F]{8}'
    THEN
        CALL postrider_refuse('the id is not a UUID; pass its 36 characters', p_code);
    END IF;
    SET p_id = UNHEX(REPLACE(p_text, '-', ''));
END
