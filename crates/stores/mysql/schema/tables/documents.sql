-- Holds the documents that an application saves through Postrider's Rust library, in one
-- transaction with their events.
CREATE TABLE IF NOT EXISTS postrider_documents (
    partition_key VARBINARY(1024) NOT NULL,
    id VARBINARY(1024) NOT NULL,
    number BIGINT NOT NULL AUTO_INCREMENT,
    type VARBINARY(1024) NOT NULL,
    data MEDIUMBLOB NOT NULL,
    ttl BIGINT NOT NULL,
    deleted TINYINT NOT NULL,
    version BIGINT NOT NULL,
    written_ms BIGINT NOT NULL,
    expires_ms BIGINT,
    PRIMARY KEY (partition_key, id),
    KEY by_number (number),
    KEY by_type (type, deleted, number),
    KEY by_expiry (expires_ms)
) ENGINE = InnoDB ROW_FORMAT = DYNAMIC;
