//! The [codes](postrider_core::Code) of this adapter's errors and notices.

pub(crate) use postrider_core::codes::*;

postrider_core::codes! {
    /// The codes of webhooks.
    WEBHOOK {
        Delivery Problem WEBHOOK_CREDENTIALS "webhook.credentials"
            "events wait while the receiver refuses the relay"
            => "make the receiver accept the sink's signing key and headers, or correct them in \
                the configuration";
        Delivery Problem WEBHOOK_REDIRECT "webhook.redirect" "the relay does not follow redirects"
            => "set `url` to the final address, or remove the redirect at the receiver";
        Delivery Problem WEBHOOK_PATH "webhook.path"
            "events wait while the receiver has no such endpoint"
            => "correct the path in the `url` setting, or make the receiver accept POST requests \
                there";
        Delivery Problem WEBHOOK_REFUSED "webhook.refused"
            "events that the receiver refuses wait or are parked"
            => "read the receiver's answer on the sink's page in the console (a parked event \
                keeps it in its dead letter), and make the receiver accept these events";
        Delivery Problem WEBHOOK_SIZE "webhook.size" "the receiver refuses events of this size"
            => "raise the receiver's limit for the body, the headers or the URL, and that of any \
                proxy before it";
        Delivery Problem WEBHOOK_SERVER "webhook.server"
            "events wait or are parked while the receiver fails"
            => "read the receiver's answer on the sink's page in the console, and correct the \
                error at the receiver";
    }
}
