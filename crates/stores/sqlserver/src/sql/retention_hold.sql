-- Finds the oldest dead letter that holds retention: it is parked, and lacks its content because
-- the event is over the size limit. It holds no lock afterwards.
select top (1) number from [changefeed].[dead_letter]
where state = 'parked' and left(malformed, 19) = N'[letters.oversize] '
order by number;
