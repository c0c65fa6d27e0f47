-- Fails if p_warning says that an argument of an append could not be converted to utf8mb4. Outside
-- strict mode, the server cuts or replaces such text and only warns, so a damaged event would be
-- stored.
--
-- The pattern matches only the names of parameters, because MariaDB may still report a warning
-- about a table's column from the caller's previous statement.
{create_procedure} postrider_check_conversion(p_warning BLOB)
BEGIN
    DECLARE v_name TEXT CHARSET utf8mb4 DEFAULT REGEXP_SUBSTR(CONVERT(p_warning USING latin1),
        CONCAT('(?<=''p_|``[.]`p_)(key|topic|type|payload|content_type|headers|events)',
            '(?=[`''])'));
    IF v_name <> '' THEN
        CALL postrider_refuse(CONCAT(v_name,
            ' is not valid text; connect with utf8mb4, and pass a binary key as HEX(key)'),
            'append.invalid');
    END IF;
END
