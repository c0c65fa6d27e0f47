-- Checks the arguments of the other procedures.
--
-- Postrider has no functions or triggers, because they need SUPER where the binlog is on. Its
-- procedures run with their creator's rights. A result is one text in the column "result".
-- A refusal ends in a code in brackets, and has at most 128 characters.
--
-- With innodb_snapshot_isolation, MariaDB ends a transaction that locks a row newer than its
-- snapshot. Each statement that can meet such a row turns that off for itself.

CREATE PROCEDURE IF NOT EXISTS postrider_refuse(
    p_text TEXT CHARSET utf8mb4, p_code TEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_text VARCHAR(128) CHARSET utf8mb4
        DEFAULT CONCAT('postrider: ', LEFT(p_text, 96), ' [', p_code, ']');
    SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = v_text;
END$$

-- Outside a transaction, a savepoint is gone when its statement ends.
CREATE PROCEDURE IF NOT EXISTS postrider_require_transaction(p_code TEXT CHARSET utf8mb4)
BEGIN
    DECLARE EXIT HANDLER FOR 1305
        CALL postrider_refuse('no transaction is open; begin one first', p_code);
    SAVEPOINT postrider_probe;
    RELEASE SAVEPOINT postrider_probe;
END$$

-- Without strict mode, the server cuts or replaces text that it cannot convert into an argument,
-- and only warns. A procedure must fetch that warning before it does anything else.
-- MariaDB may still show one about a column of an earlier statement, which names its table.
CREATE PROCEDURE IF NOT EXISTS postrider_check_conversion(p_warning BLOB)
BEGIN
    DECLARE v_name TEXT CHARSET utf8mb4 DEFAULT REGEXP_SUBSTR(CONVERT(p_warning USING latin1),
        CONCAT('(?<=''p_|``[.]`p_)(key|topic|type|payload|content_type|headers|events)',
            '(?=[`''])'));
    IF v_name <> '' THEN
        CALL postrider_refuse(CONCAT(v_name,
            ' is not valid text; connect with utf8mb4, and pass a binary key as HEX(key)'),
            'append.invalid');
    END IF;
END$$

CREATE PROCEDURE IF NOT EXISTS postrider_check_text(
    p_name TEXT CHARSET utf8mb4, p_text LONGTEXT CHARSET utf8mb4, p_max INT,
    p_code TEXT CHARSET utf8mb4)
BEGIN
    IF IFNULL(LENGTH(p_text), 0) NOT BETWEEN 1 AND p_max THEN
        CALL postrider_refuse(CONCAT(p_name, ' has ', IFNULL(LENGTH(p_text), 0), ' bytes; 1 to ',
            p_max, ' are allowed'), p_code);
    ELSEIF p_text REGEXP '[[:cntrl:]]' THEN
        CALL postrider_refuse(CONCAT(p_name, ' has a control character; remove it'), p_code);
    END IF;
END$$

CREATE PROCEDURE IF NOT EXISTS postrider_check_headers(p_headers LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_names, v_name, v_value LONGTEXT CHARSET utf8mb4 COLLATE utf8mb4_bin;
    DECLARE v_values, v_seen LONGTEXT CHARSET utf8mb4 COLLATE utf8mb4_bin DEFAULT '';
    DECLARE v_at INT DEFAULT 0;
    IF LENGTH(p_headers) <= 4194304 AND JSON_VALID(p_headers) THEN
        SET v_names = JSON_KEYS(p_headers), v_values = JSON_EXTRACT(p_headers, '$.*');
    END IF;
    IF v_names IS NULL OR JSON_LENGTH(v_names) > 64 THEN
        CALL postrider_refuse('headers must be a JSON object with at most 64 strings',
            'append.invalid');
    END IF;
    WHILE v_at < JSON_LENGTH(v_names) DO
        SET v_name = JSON_UNQUOTE(JSON_EXTRACT(v_names, CONCAT('$[', v_at, ']'))),
            v_value = JSON_EXTRACT(v_values, CONCAT('$[', v_at, ']'));
        IF LENGTH(v_name) NOT BETWEEN 1 AND 128 OR v_name REGEXP '[^-0-9A-Za-z!#$%&''*+.^_`|~]'
        THEN
            CALL postrider_refuse(
                'a header name must have 1 to 128 letters, digits or !#$%&''*+-.^_`|~',
                'append.invalid');
        ELSEIF FIND_IN_SET(LOWER(v_name), v_seen) THEN
            CALL postrider_refuse('two header names differ only in case; rename one',
                'append.invalid');
        ELSEIF LEFT(v_value, 1) <> '"' OR LENGTH(JSON_UNQUOTE(v_value)) > 8192
            OR REPLACE(JSON_UNQUOTE(v_value), '\t', '') REGEXP '[[:cntrl:]]'
        THEN
            CALL postrider_refuse(CONCAT('header ', LEFT(v_name, 24),
                ' must be a string of up to 8192 bytes without control characters'),
                'append.invalid');
        END IF;
        SET v_seen = CONCAT(v_seen, ',', LOWER(v_name)), v_at = v_at + 1;
    END WHILE;
END$$

CREATE PROCEDURE IF NOT EXISTS postrider_parse_id(
    p_text LONGTEXT CHARSET utf8mb4, p_code TEXT CHARSET utf8mb4, OUT p_id BINARY(16))
BEGIN
    IF p_text IS NULL OR LENGTH(p_text) <> 36
        OR p_text NOT REGEXP '^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){4}[0-9a-fA-F]{8}'
    THEN
        CALL postrider_refuse('the id is not a UUID; pass its 36 characters', p_code);
    END IF;
    SET p_id = UNHEX(REPLACE(p_text, '-', ''));
END$$

-- Reads RFC 3339, and rounds up to the millisecond.
CREATE PROCEDURE IF NOT EXISTS postrider_parse_time(
    p_text LONGTEXT CHARSET utf8mb4, OUT p_ms BIGINT)
BEGIN
    DECLARE v_local DATETIME;
    DECLARE v_zone, v_fraction TEXT CHARSET utf8mb4;
    IF p_text NOT REGEXP '[[:cntrl:]]' AND p_text REGEXP CONCAT(
        '^[0-9]{4}(-[0-9]{2}){2}[Tt ][0-9]{2}(:[0-9]{2}){2}([.][0-9]{1,9})?',
        '([Zz]|[-+]([01][0-9]|2[0-3]):[0-5][0-9])$')
    THEN
        BEGIN
            DECLARE EXIT HANDLER FOR SQLEXCEPTION, SQLWARNING SET p_ms = NULL;
            SET v_local = CONCAT(LEFT(p_text, 10), ' ', SUBSTRING(p_text, 12, 8)),
                v_zone = IF(UPPER(RIGHT(p_text, 1)) = 'Z', '00:00', RIGHT(p_text, 6)),
                v_fraction = CONCAT('0', IFNULL(REGEXP_SUBSTR(p_text, '[.][0-9]+'), ''));
            SET p_ms = CEILING(1000 * (TIMESTAMPDIFF(SECOND, '1970-01-01', v_local)
                + CAST(v_fraction AS DECIMAL(10, 9)) - TIME_TO_SEC(REPLACE(v_zone, '+', ''))));
        END;
    END IF;
    IF IFNULL(p_ms, -1) NOT BETWEEN 0 AND 253402300799999 THEN
        CALL postrider_refuse(
            'not_before must be a time from 1970 to 9999 with a zone, as in 2027-01-31T09:00:00Z',
            'append.invalid');
    END IF;
END$$
