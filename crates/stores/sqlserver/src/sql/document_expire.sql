-- Removes at most @P1 documents that are past their time. Locks what it removes.
exec [changefeed].[expire_documents] @P1;
