-- Fails unless p_headers is a JSON object whose members could be sent as HTTP headers.
{create_procedure} postrider_check_headers(p_headers LONGTEXT CHARSET utf8mb4)
checks: BEGIN
    DECLARE v_names, v_name, v_value LONGTEXT CHARSET utf8mb4 COLLATE utf8mb4_bin;
    DECLARE v_values, v_seen_names LONGTEXT CHARSET utf8mb4 COLLATE utf8mb4_bin DEFAULT '';
    DECLARE v_index INT DEFAULT 0;
    -- A trace alone is the usual header, and needs no slow regular expression. If JSON_QUOTE adds
    -- only two quotes and escapes four, the text is one name and one value in plain ASCII.
    IF LENGTH(p_headers) <= 8192 AND CAST(p_headers AS BINARY) LIKE '{"traceparent":%"}'
        AND LENGTH(JSON_QUOTE(REPLACE(p_headers, _utf8mb4 x'7f', '"'))) = CHAR_LENGTH(p_headers) + 6
        AND JSON_VALID(p_headers)
    THEN
        LEAVE checks;
    ELSEIF LENGTH(p_headers) <= 4194304 AND JSON_VALID(p_headers) THEN
        SET v_names = JSON_KEYS(p_headers), v_values = JSON_EXTRACT(p_headers, '$.*');
    END IF;
    IF v_names IS NULL OR JSON_LENGTH(v_names) > 64 THEN
        CALL postrider_refuse('headers must be a JSON object with at most 64 strings',
            'append.invalid');
    END IF;
    WHILE v_index < JSON_LENGTH(v_names) DO
        SET v_name = JSON_UNQUOTE(JSON_EXTRACT(v_names, CONCAT('$[', v_index, ']'))),
            v_value = JSON_EXTRACT(v_values, CONCAT('$[', v_index, ']'));
        IF LENGTH(v_name) NOT BETWEEN 1 AND 128 OR v_name REGEXP '[^-0-9A-Za-z!#$%&''*+.^_`|~]'
        THEN
            CALL postrider_refuse(
                'a header name must have 1 to 128 letters, digits or !#$%&''*+-.^_`|~',
                'append.invalid');
        ELSEIF FIND_IN_SET(LOWER(v_name), v_seen_names) THEN
            CALL postrider_refuse('two header names differ only in case; rename one',
                'append.invalid');
        ELSEIF LEFT(v_value, 1) <> '"' OR LENGTH(JSON_UNQUOTE(v_value)) > 8192
            OR REPLACE(JSON_UNQUOTE(v_value), '\t', '') REGEXP '[[:cntrl:]]'
        THEN
            CALL postrider_refuse(CONCAT('header ', LEFT(v_name, 24),
                ' must be a string of up to 8192 bytes without control characters'),
                'append.invalid');
        END IF;
        SET v_seen_names = CONCAT(v_seen_names, ',', LOWER(v_name)), v_index = v_index + 1;
    END WHILE;
END
