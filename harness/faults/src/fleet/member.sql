-- What each member's database records for the verdict.

-- Whether no relay holds a lease here. The other group only records the outbox's owner.
CREATE FUNCTION fault_is_asleep() RETURNS boolean LANGUAGE sql AS $$
    SELECT NOT EXISTS (
        SELECT FROM postrider.lease
        WHERE group_name <> 'postrider/owners' AND NOT released AND expires_at > clock_timestamp())
$$;

CREATE TABLE fault_commit (n bigint, was_asleep boolean DEFAULT fault_is_asleep());

-- For each lease that was taken without a release: the last transaction before that.
CREATE TABLE fault_takeover (n bigint);

CREATE FUNCTION fault_note_takeover() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO public.fault_takeover SELECT coalesce(max(n), -1) FROM public.fault_commit;
    RETURN NULL;
END $$;

CREATE TRIGGER fault_takeover AFTER UPDATE OF epoch ON postrider.lease FOR EACH ROW
    WHEN (NEW.epoch <> OLD.epoch AND NOT OLD.released) EXECUTE FUNCTION fault_note_takeover();
