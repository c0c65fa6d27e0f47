-- Detects a schema whose checkpoints belong to another feed. The names of this feed's partitions
-- end in @P1. It returns a consumer only if no checkpoint has such a name, so that one stray
-- checkpoint cannot stop the relay. It holds no lock afterwards.
select top (1) consumer from [changefeed].[checkpoint]
where not exists (select 1 from [changefeed].[checkpoint] where right([partition], len(@P1)) = @P1);
