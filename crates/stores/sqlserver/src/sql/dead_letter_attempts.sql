-- Returns the log of delivery attempts of dead letter @P1. It holds no lock afterwards.
select d.attempt_log from [changefeed].[dead_letter] as d where d.number = @P1;
