-- Takes no lock that lasts.
select d.attempt_log from [changefeed].[dead_letter] as d where d.number = @P1;
