-- Fails unless p_text has 1 to p_max_bytes bytes and no control character.
{create_procedure} postrider_check_text(
    p_name TEXT CHARSET utf8mb4, p_text LONGTEXT CHARSET utf8mb4, p_max_bytes INT,
    p_code TEXT CHARSET utf8mb4)
BEGIN
    IF IFNULL(LENGTH(p_text), 0) NOT BETWEEN 1 AND p_max_bytes THEN
        CALL postrider_refuse(CONCAT(p_name, ' has ', IFNULL(LENGTH(p_text), 0), ' bytes; 1 to ',
            p_max_bytes, ' are allowed'), p_code);
    ELSEIF p_text REGEXP '[[:cntrl:]]' THEN
        CALL postrider_refuse(CONCAT(p_name, ' has a control character; remove it'), p_code);
    END IF;
END
