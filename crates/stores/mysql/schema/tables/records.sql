-- Holds small JSON texts: the sinks and the operators' controls, and what each relay reports. A
-- write names the version that it replaces, so that it cannot undo a concurrent one.
CREATE TABLE IF NOT EXISTS postrider_records (
    kind VARBINARY(64) NOT NULL,
    name VARBINARY(255) NOT NULL,
    version BIGINT NOT NULL,
    written_ms BIGINT NOT NULL,
    content MEDIUMBLOB NOT NULL,
    PRIMARY KEY (kind, name)
) ENGINE = InnoDB;
