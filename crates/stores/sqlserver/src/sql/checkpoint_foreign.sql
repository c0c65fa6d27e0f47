-- Finds a consumer with a checkpoint in a partition whose name lacks the suffix @P1. Takes no lock.
select top (1) consumer from [changefeed].[checkpoint] where right([partition], len(@P1)) <> @P1;
