-- Who did what and when. The newest entry lists the controls that relays obey.
CREATE TABLE postrider_history (
    number INTEGER PRIMARY KEY CHECK (number > 0),
    at_ms  INTEGER NOT NULL,
    entry  TEXT    NOT NULL CHECK (length(CAST(entry AS BLOB)) <= 131072)
) STRICT;

-- For each version, the oldest version that a program may know and still run on these tables.
CREATE TABLE postrider_compatibility (
    version         INTEGER PRIMARY KEY,
    compatible_from INTEGER NOT NULL
) STRICT;
INSERT INTO postrider_compatibility VALUES (3, 3);
