-- Returns the cursor that a consumer of Postrider's HTTP feed has saved, or '' if it has none.
{create_procedure} postrider_read_inbox_cursor(p_consumer LONGTEXT CHARSET utf8mb4)
BEGIN
    SELECT IFNULL(MAX(CONVERT(feed_cursor USING utf8mb4)), '') AS result
    FROM postrider_inbox_cursor WHERE consumer = CAST(p_consumer AS BINARY);
END
