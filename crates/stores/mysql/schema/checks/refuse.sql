-- Raises an error whose message ends in a code in brackets, by which client libraries recognise it.
-- The text is shortened because MESSAGE_TEXT takes at most 128 characters.
{create_procedure} postrider_refuse(
    p_text TEXT CHARSET utf8mb4, p_code TEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_text VARCHAR(128) CHARSET utf8mb4
        DEFAULT CONCAT('postrider: ', LEFT(p_text, 96), ' [', p_code, ']');
    SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = v_text;
END
