-- Names a consumer if there are checkpoints, but none in a partition whose name ends in @P1. So a
-- stray checkpoint does not lock the schema's own feed out. Takes no lock.
select top (1) consumer from [changefeed].[checkpoint]
where not exists (select 1 from [changefeed].[checkpoint] where right([partition], len(@P1)) = @P1);
