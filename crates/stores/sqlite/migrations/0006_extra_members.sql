DROP TRIGGER IF EXISTS postrider_check_members;

-- A misspelt not_before would send its event at once. Other extra members are ignored.
-- A misspelling differs in case and separators, and in at most two adjacent letters.
CREATE TRIGGER postrider_check_spelling INSTEAD OF INSERT ON postrider_append_many
    WHEN json_valid(NEW.events)
BEGIN
    SELECT RAISE(ABORT,
        'an event has an unknown member; check the spelling of each name [append.invalid]')
    FROM (SELECT replace(replace(replace(lower(member.key), '_', ''), '-', ''), ' ', '') AS name
        FROM json_each(NEW.events) AS event,
            json_each(iif(event.type = 'object', event.value, '{}')) AS member
        WHERE member.key NOT IN
            ('key', 'topic', 'type', 'content_type', 'headers', 'at', 'length', 'not_before', 'id')
            -- Here the payloads come in a blob. The package for Go sends this member empty.
            AND NOT (member.key = 'base64' AND member.value = ''))
    WHERE name IN ('base64', 'id') OR EXISTS (SELECT 1
        FROM json_each('["contenttype","headers","notbefore"]') AS ours,
            json_each('[0,1,2,3,4,5,6,7,8,9]') AS i
        WHERE abs(length(name) - length(ours.value)) < 2
            AND name GLOB substr(ours.value, 1, i.value) || '*' || substr(ours.value, i.value + 3));
END;

INSERT INTO postrider_compatibility VALUES (6, 3);
