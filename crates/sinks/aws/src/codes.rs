//! The [codes](postrider_core::Code) of this adapter's errors and notices.

pub(crate) use postrider_core::codes::*;

postrider_core::codes! {
    /// The codes of SQS and SNS.
    AWS {
        Connect Problem AWS_CREDENTIALS "aws.credentials"
            "events wait while AWS refuses the relay's signature"
            => "renew or correct the AWS credentials; if they are valid, check `region` and this \
                host's clock";
        Safety Problem AWS_FIFO "aws.fifo" "receivers can get a key's events out of order"
            or "use a FIFO queue or topic, whose name ends in .fifo";
        Safety Problem AWS_SUBSCRIPTIONS "aws.subscriptions"
            "SNS confirms and discards events that no subscription takes"
            or "subscribe a queue to the topic, and confirm the subscription";
        Optional Note AWS_READ_RIGHT "aws.read-right"
            "the relay cannot check its destination before it sends"
            or "allow sqs:GetQueueAttributes or sns:GetTopicAttributes";
        Delivery Problem AWS_ENCRYPTION "aws.encryption"
            "events wait while the destination's KMS key cannot be used"
            => "enable the key, and allow the relay kms:GenerateDataKey and kms:Decrypt on it";
        Delivery Problem AWS_REFUSED "aws.refused" "events that AWS refuses wait or are parked"
            => "check the destination's name and region; a dead letter holds AWS's own reason";
        Delivery Problem AWS_SIZE "aws.size" "the service refuses events of this size"
            => "raise the destination's MaximumMessageSize, for SNS also max_message_size; above \
                1 MiB, send a reference to the data";
        Delivery Problem AWS_THROTTLED "aws.throttled" "events wait while AWS throttles the relay"
            => "turn on high throughput for a FIFO queue or topic, or ask AWS for a higher quota";
    }
}
