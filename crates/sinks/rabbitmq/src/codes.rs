//! The [codes](postrider_core::Code) of this adapter's errors and notices.

pub(crate) use postrider_core::codes::*;

postrider_core::codes! {
    /// The codes of RabbitMQ.
    RABBITMQ {
        Safety Problem RABBITMQ_TEMPORARY_QUEUE "rabbitmq.temporary-queue"
            "the broker deletes the queue with its unread events"
            or "empty and delete the queue, and declare it as durable, without auto-delete and \
                x-expires";
        Safety Problem RABBITMQ_LENGTH_LIMIT "rabbitmq.length-limit"
            "the queue drops its oldest events at its length limit"
            or "empty and delete the queue, and declare it with x-overflow: reject-publish";
        Optional Warning RABBITMQ_DELIVERY_LIMIT "rabbitmq.delivery-limit"
            "the queue drops an event that its receivers keep returning, unless a policy prevents \
                it"
            or "give the queue a policy with a high delivery-limit";
        Optional Note RABBITMQ_QUEUE_TYPE "rabbitmq.queue-type" "a classic queue is not replicated"
            or "in a cluster, declare a new queue with queue_type = \"quorum\"";
        Optional Note RABBITMQ_UNCHECKED "rabbitmq.unchecked"
            "a missing exchange or queue is noticed only when an event is sent"
            or "give the relay's user a permission on it";
        Delivery Problem RABBITMQ_CHANNELS "rabbitmq.channels"
            "the broker closes the connection, and unconfirmed events may arrive twice"
            => "set `in_flight` below the number of free channels, or raise the user's \
                max-channels or the broker's channel_max_per_node";
        Delivery Problem RABBITMQ_SIZE "rabbitmq.size" "the broker refuses events of this size"
            => "raise max_message_size at the broker and in the sink (for a stream, raise \
                stream.frame_max); then restart the relay";
        Delivery Problem RABBITMQ_BINDING "rabbitmq.binding"
            "events wait or are parked while no queue is bound for them"
            => "bind a queue to the exchange with the reported routing key";
        Delivery Problem RABBITMQ_QUEUE_FULL "rabbitmq.queue-full"
            "events wait until the broker has free space"
            => "if the queue is full, start its consumers or raise its length limit; otherwise \
                start the node that hosts the queue's leader";
        Delivery Problem RABBITMQ_ALARM "rabbitmq.alarm" "the broker blocks all publishers"
            => "free up memory or disk space at the broker, or change the broker's \
                vm_memory_high_watermark or disk_free_limit";
        Delivery Problem RABBITMQ_WRITE_RIGHT "rabbitmq.write-right"
            "events wait until the permission is granted"
            => "give the relay's user write permission on the exchange with rabbitmqctl \
                set_permissions";
        Delivery Problem RABBITMQ_PRODUCER "rabbitmq.producer"
            "two producers with the same name keep disconnecting each other"
            => "give each sink that writes to this stream a different value for the `producer` \
                setting";
    }
}
