-- Raises the error for an event id that already exists, unless p_on_duplicate is 'ignore'.
{create_procedure} postrider_refuse_duplicate(
    p_id BINARY(16), p_on_duplicate LONGTEXT CHARSET utf8mb4)
BEGIN
    IF NOT p_on_duplicate <=> 'ignore' THEN
        CALL postrider_refuse(CONCAT('event ', LOWER(INSERT(INSERT(INSERT(INSERT(HEX(p_id),
                21, 0, '-'), 17, 0, '-'), 13, 0, '-'), 9, 0, '-')), ' was appended before'),
            'append.duplicate');
    END IF;
END
