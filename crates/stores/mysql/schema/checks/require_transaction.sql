-- Fails unless the caller has a transaction open. Without one, a savepoint is gone as soon as its
-- statement ends, so releasing it raises error 1305.
{create_procedure} postrider_require_transaction(p_code TEXT CHARSET utf8mb4)
BEGIN
    DECLARE EXIT HANDLER FOR 1305
        CALL postrider_refuse('no transaction is open; begin one first', p_code);
    SAVEPOINT postrider_probe;
    RELEASE SAVEPOINT postrider_probe;
END
