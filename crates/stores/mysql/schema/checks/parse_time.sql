-- Converts an RFC 3339 time to milliseconds since 1970. It rounds up, so that a delayed event is
-- never delivered early.
{create_procedure} postrider_parse_time(
    p_text LONGTEXT CHARSET utf8mb4, OUT p_unix_ms BIGINT)
BEGIN
    DECLARE v_local_time DATETIME;
    DECLARE v_zone, v_fraction TEXT CHARSET utf8mb4;
    IF p_text NOT REGEXP '[[:cntrl:]]' AND p_text REGEXP CONCAT(
        '^[0-9]{4}(-[0-9]{2}){2}[Tt ][0-9]{2}(:[0-9]{2}){2}([.][0-9]{1,9})?',
        '([Zz]|[-+]([01][0-9]|2[0-3]):[0-5][0-9])$')
    THEN
        BEGIN
            DECLARE EXIT HANDLER FOR SQLEXCEPTION, SQLWARNING SET p_unix_ms = NULL;
            SET v_local_time = CONCAT(LEFT(p_text, 10), ' ', SUBSTRING(p_text, 12, 8)),
                v_zone = IF(UPPER(RIGHT(p_text, 1)) = 'Z', '00:00', RIGHT(p_text, 6)),
                v_fraction = CONCAT('0', IFNULL(REGEXP_SUBSTR(p_text, '[.][0-9]+'), ''));
            SET p_unix_ms = CEILING(1000 * (TIMESTAMPDIFF(SECOND, '1970-01-01', v_local_time)
                + CAST(v_fraction AS DECIMAL(10, 9)) - TIME_TO_SEC(REPLACE(v_zone, '+', ''))));
        END;
    END IF;
    IF IFNULL(p_unix_ms, -1) NOT BETWEEN 0 AND 253402300799999 THEN
        CALL postrider_refuse(
            'not_before must be a time from 1970 to 9999 with a zone, as in 2027-01-31T09:00:00Z',
            'append.invalid');
    END IF;
END
