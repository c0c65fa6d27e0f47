//! The [codes](postrider_core::Code) of this adapter's errors and notices.

pub(crate) use postrider_core::codes::*;

postrider_core::codes! {
    /// The codes of Kafka.
    KAFKA {
        Connect Problem KAFKA_TRANSACTIONS "kafka.transactions"
            "without transactions, a delayed event can arrive after newer events of its key"
            or "grant Write and Describe on the transactional ids, and with fewer than three \
                brokers lower transaction.state.log.replication.factor and \
                transaction.state.log.min.isr; or set transactions = false";
        Safety Problem KAFKA_REPLICAS "kafka.replicas" "events are lost if one broker fails"
            or "raise the topic's replication factor to 3";
        Safety Problem KAFKA_MIN_IN_SYNC "kafka.min-in-sync"
            "while the other replicas lag, an event can be confirmed although only one broker has \
                it"
            or "set min.insync.replicas=2 on the topic";
        Optional Note KAFKA_UNCHECKED "kafka.unchecked"
            "the sink sends events although it cannot see whether several brokers store them"
            or "grant the relay's user DescribeConfigs on the topic, or make sure yourself that \
                min.insync.replicas is 2";
        Delivery Problem KAFKA_SIZE "kafka.size" "the broker refuses events of this size"
            => "set max.message.bytes=22020096 on the topic, which fits the largest event";
        Delivery Problem KAFKA_RECORD "kafka.record" "a rule of the topic rejects these events"
            => "find the rule in the broker's log, and change it or use another topic";
        Delivery Problem KAFKA_WRITE_RIGHT "kafka.write-right"
            "events wait until the permission is granted"
            => "grant the relay's user Write and Describe on the topic";
        Delivery Problem KAFKA_IN_SYNC "kafka.in-sync"
            "events wait until enough brokers confirm them"
            => "start the brokers that are down; kafka-topics --describe shows which are in sync";
        Delivery Problem REGISTRY_UNAVAILABLE "registry.unavailable"
            "events wait until the schema registry answers, unless their schema is known"
            => "start the registry, or correct registry_url and registry_ca_file";
        Delivery Problem REGISTRY_LOGIN "registry.login"
            "events wait while the schema registry refuses the login"
            => "correct registry_user and registry_password, or grant the rights on the subject";
        Delivery Problem REGISTRY_SCHEMA "registry.schema"
            "a subject's events wait while the registry lacks or refuses their schema"
            => "register the schema, or relax the subject's compatibility level";
        Delivery Problem REGISTRY_MISMATCH "registry.mismatch"
            "consumers could not read these events, so they are parked"
            => "register a schema that the events fit and requeue them, or skip them";
    }
}
