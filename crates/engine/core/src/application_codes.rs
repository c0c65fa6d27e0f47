//! The error codes that applications get from a database or from a client package.

crate::codes! {
    /// The codes that only an application's own calls return, such as an append or an inbox call. A
    /// relay never gets them, so `postrider doctor` does not check them.
    APPLICATIONS {
        Optional Problem APPEND_INVALID "append.invalid"
            "an event breaks a limit, so the call appended nothing"
            => "correct the value that the message names";
        Optional Problem APPEND_DUPLICATE "append.duplicate"
            "an event with this id was appended before"
            => "give each event its own id, or choose to ignore duplicates";
        Optional Problem APPEND_LOCKED "append.locked"
            "another transaction kept the event's key or the outbox locked"
            => "retry the transaction, and append late in long ones";
        Optional Problem APPEND_TRANSACTION "append.transaction"
            "an event must commit together with the change that it reports"
            => "append inside a transaction; on SQL Server, not under SNAPSHOT";
        Optional Problem INBOX_INVALID "inbox.invalid" "the inbox cannot use an argument"
            => "correct the value that the message names";
        Optional Problem INBOX_LOCKED "inbox.locked"
            "another transaction is still handling the same event"
            => "roll back, and let the event be delivered again";
        Optional Problem INBOX_TRANSACTION "inbox.transaction"
            "an event would count as handled even if its handler fails"
            => "ask the inbox inside the handler's transaction; a call that handles an event once \
                begins its own, and the handler must not end it";
        Optional Problem MESSAGE_INVALID "message.invalid"
            "a message lacks the fields that the relay sends, or its payload does not fit its type"
            => "use the decoder of the broker that it came from, and pass all of its headers; for \
                a payload, make the receiver's type match what the producer appends";
        Optional Problem READER_REFUSED "reader.refused"
            "the HTTP feed refused a reader's request, and a retry would not help"
            => "correct the URL or the token; a consumer's saved cursor fits only one feed";
        Optional Problem READER_GONE "reader.gone"
            "events after a reader's cursor were deleted, or the feed's database was restored"
            => "recover what the consumer missed, then let the reader restart when its cursor is \
                gone";
        Optional Problem RESET_REFUSED "reset.refused"
            "a reset deletes undelivered events, so it runs only on test databases"
            => "run the tests on a database with a name such as shop_test";
        Optional Problem WEBHOOK_SIGNATURE "webhook.signature"
            "the receiver cannot prove that the relay sent this request"
            => "verify the raw body with the sink's key, and keep the clocks within 5 minutes";
    }
}
