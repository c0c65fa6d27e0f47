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
            => "read the receiver's answer in the dead letter, or in the console of the relay that \
                got it; then correct the receiver, or the sink's key or encoding";
        Delivery Problem WEBHOOK_TIMEOUT "webhook.timeout"
            "the relay sends an event again if the receiver does not answer in time"
            => "make the receiver answer sooner, or raise the sink's `timeout`";
        Delivery Problem WEBHOOK_SIZE "webhook.size" "the receiver refuses events of this size"
            => "raise the receiver's limit for the body, the headers or the URL, and that of any \
                proxy before it";
        Delivery Problem WEBHOOK_SERVER "webhook.server"
            "events wait or are parked while the receiver fails"
            => "read the receiver's answer in the console of the relay that got it, and correct \
                the error at the receiver";
    }
}
