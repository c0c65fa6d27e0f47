-- Checks that a transaction is open, and reserves a token for each of the p_count events of an
-- append. A token tells an event's row apart from rows with the same id that cancelled calls have
-- left behind (see the table postrider_outbox).
--
-- A token's low 32 bits are the connection id. Its high bits are a counter of the session, with a
-- random start. So event number i of the call, from 0, has the token p_first_token + (i << 32).
{create_procedure} postrider_begin_call(p_count INT, OUT p_first_token BIGINT)
BEGIN
    CALL postrider_require_transaction('append.transaction');
    -- mysqldump locks tables in the order of their names, and an append writes postrider_ids last.
    -- Taking that table's metadata lock first avoids a deadlock. No row is read or locked.
    DO (SELECT 1 FROM postrider_ids WHERE FALSE FOR UPDATE);
    SET @postrider_drafts =
        IFNULL(@postrider_drafts, CONV(HEX(RANDOM_BYTES(4)), 16, 10)) & 536870911;
    SET p_first_token = (@postrider_drafts | 1 << 30) << 32 | CONNECTION_ID() & 4294967295,
        @postrider_drafts = @postrider_drafts + p_count;
END
