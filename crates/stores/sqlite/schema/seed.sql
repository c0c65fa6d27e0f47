    -- An append chooses its partition from postrider_state and postrider_partition. These tables
    -- are empty after an installation by script, a copy of the schema alone, or a test's cleanup.
    -- The next two statements fill them in that case, and otherwise change nothing.
    INSERT INTO {database}postrider_state
        (only_row, identity, generation, first_partition, partition_count, last_version)
    SELECT 1, 'sqlite:' || lower(hex(randomblob(16))),
        ifnull((SELECT max(generation) FROM {database}postrider_partition), 0),
        ifnull((SELECT max(number) FROM {database}postrider_partition WHERE index_no = 0), 0),
        ifnull((SELECT max(count_no) FROM {database}postrider_partition), 8),
        ifnull((SELECT max(version) FROM {database}postrider_document), 0)
    WHERE NOT EXISTS (SELECT 1 FROM {database}postrider_state);
    INSERT INTO {database}postrider_partition (number, index_no, count_no, generation)
    SELECT state.first_partition + indexes.n, indexes.n, state.partition_count, state.generation
    FROM {database}postrider_state AS state,
        (WITH RECURSIVE indexes(n) AS (VALUES (0)
            UNION ALL SELECT n + 1 FROM indexes WHERE n < 1023)
        SELECT n FROM indexes) AS indexes
    WHERE NOT EXISTS (SELECT 1 FROM {database}postrider_partition)
        AND indexes.n < state.partition_count;
