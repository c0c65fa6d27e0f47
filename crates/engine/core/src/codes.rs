//! The [codes](crate::Code) that do not belong to one adapter.

crate::codes! {
    /// The codes of the configuration.
    CONFIG {
        Read Problem CONFIG_VALID "config.valid"
            "the relay does not start with a wrong or missing configuration"
            or "correct the lines that postrider config check names";
        Read Problem CONFIG_REFERENCE "config.reference"
            "the relay does not start if it cannot read a value given as env:NAME or file:PATH"
            or "set the variable, or make the file readable";
        Read Problem CONFIG_PLAIN_TEXT "config.plain-text"
            "the relay refuses to send events or passwords to another host without TLS"
            or "use TLS, or set allow_plain = true on a network that you trust";
        Advice Warning CONFIG_SECRET "config.secret"
            "everybody who can read the configuration file has the secret"
            or "write env:NAME or file:PATH instead";
        Advice Warning CONFIG_FILE_MODE "config.file-mode"
            "every user of this host can read secrets or events" or "run chmod o-rwx on the file";
        Advice Warning CONFIG_WEAK "config.weak" "the setting turns off a protection"
            or "remove the setting, unless you accept the risk";
    }
    /// The codes of the relay's process.
    PROCESS {
        Own Warning PROCESS_OPEN_FILES "process.open-files"
            "at the limit of open files, the relay cannot open connections or files"
            or "raise the limit with LimitNOFILE or ulimit -n";
        Own Warning PROCESS_FILE_SIZE "process.file-size"
            "the operating system kills a process that exceeds the file size limit"
            or "lift the limit with LimitFSIZE or ulimit -f";
        Own Warning PROCESS_MEMORY "process.memory"
            "the operating system kills the relay when a backlog fills the sinks' memory budgets"
            or "give the relay more memory, or lower the budgets";
    }
    /// The codes of every source.
    SOURCES {
        Open Problem SOURCE_OPEN "source.open"
            "events are not delivered while the outbox cannot be opened"
            or "correct the reported cause";
        Open Problem SOURCE_SCHEMA "source.schema"
            "the relay needs tables with the schema version that it supports"
            or "run postrider init";
        Open Problem SOURCE_NEWER_SCHEMA "source.newer-schema"
            "an older program could damage newer tables" or "install the newer program";
        Advice Problem SOURCE_HEALTH "source.health"
            "the source reports a problem that no other check covers"
            or "correct the reported cause";
        Advice Warning SOURCE_ADVICE "source.advice"
            "the source reports a warning that no other check covers"
            or "follow the advice in the message";
        Progress Problem RELAYS_RUNNING "relays.running" "events wait until a relay runs"
            or "start postrider run";
        Progress Problem CONSUMER_STALLED "consumer.stalled"
            "the consumer's events are late, and cannot be pruned"
            or "start a relay if none runs; otherwise the console and the log of the relay that \
                holds the partition have the cause";
        Optional Problem EVENT_STUCK "event.stuck"
            "later events with the same key wait, and the sink's checkpoint cannot advance"
            => "make the destination accept the event, or give it up with postrider skip";
        Optional Problem SINK_RENAMED "sink.renamed"
            "under a name that the database does not know, a sink would start anew"
            => "run postrider consumers rename before the relays get the new file";
        Progress Problem CONSUMER_STRAY "consumer.stray"
            "the outbox grows, because retention waits for every consumer"
            or "if it is no longer used, run postrider consumers remove";
        Progress Note CONSUMER_NEW "consumer.new"
            "the sink will start at the position given by its `from` setting"
            => "start postrider run";
        Progress Problem LETTERS_PARKED "letters.parked"
            "later events with the same keys are not delivered"
            or "read the reasons with postrider dead-letters list --state parked, correct the \
                cause, and run postrider dead-letters requeue --state parked";
        Progress Warning CONTROLS_PAUSED "controls.paused"
            "paused events are not delivered, and cannot be pruned"
            or "when the pause is no longer needed, run postrider resume with the same flags";
        Progress Problem CONTROLS_READ "controls.read" "a relay cannot know what is paused"
            => "use the Postrider version that wrote the reported record or entry, or restore it \
                from a backup";
    }
    /// The codes of reaching a server.
    NETWORK {
        Connect Problem NET_NAME "net.name"
            "the relay cannot reach a server whose name does not resolve"
            => "correct the host name in the configuration, or its DNS record";
        Connect Problem NET_CONNECT "net.connect"
            "events are not delivered while the server cannot be reached"
            => "start the server, or correct its host and port; then check the firewalls in \
                between";
        Connect Problem TLS_TRUST "tls.trust" "the relay talks only to servers that it can verify"
            or "set ca_file to the PEM file of the CA that issued the server's certificate, or of \
                that certificate if it is self-signed; for Cosmos DB, see docs/stores/cosmos.md";
        Connect Problem TLS_NAME "tls.name" "the relay talks only to servers that it can verify"
            => "use a host name that the certificate lists, or issue one for this name";
        Connect Problem TLS_EXPIRED "tls.expired"
            "the relay refuses a certificate that has expired or is not yet valid"
            => "renew the server's certificate; if its dates are right, correct this host's clock";
    }
    /// The codes of logging in.
    LOGINS {
        Connect Problem NET_LOGIN "net.login"
            "events are not delivered while the server refuses the login"
            => "correct the user and password in the configuration, or allow that user to log in";
    }
    /// The codes of every sink that has a server.
    REMOTE_SINKS {
        Connect Problem SINK_START "sink.start"
            "events wait until the sink passes its startup check" or "correct the reported cause";
    }
    /// The codes of every broker.
    BROKERS {
        Connect Problem SINK_DESTINATION "sink.destination"
            "events wait or are parked while their destination is missing"
            => "create the destination at the broker, or correct its name in the configuration";
        Connect Problem SINK_RIGHTS "sink.rights"
            "the relay's user lacks a permission at the broker"
            => "grant the relay's user the required rights; see the sink's guide in docs/sinks";
    }
    /// The codes of files, certificates and running relays, which apply to any kind of source or
    /// sink.
    ANY {
        Optional Warning CONFIG_SPACES "config.spaces"
            "a space or line end around a secret counts as part of it"
            or "remove it, unless it belongs to the secret";
        Optional Warning CONFIG_PATTERN "config.pattern"
            "a filter that matches nothing leaves out events for good"
            or "correct the pattern, whose only wildcard is *; then replay what was left out";
        Optional Note CONFIG_IGNORED "config.ignored"
            "a parameter that only concerns another driver has no effect"
            or "remove the parameter, unless an application shares the address";
        Optional Warning CONFIG_VARIABLE "config.variable"
            "the variable looks like a setting, but has no effect"
            or "write two underscores between section and key, or unset the variable";
        Optional Problem RETENTION_STALLED "retention.stalled"
            "the outbox grows while old events are not pruned"
            or "let the relay's role delete from the outbox, and end transactions that lock it";
        Optional Problem RETENTION_BEHIND "retention.behind"
            "the outbox grows if events expire faster than the relay deletes them"
            or "if the outbox does not shrink, raise prune_batch, or run postrider prune";
        Optional Problem LATER_OVERDUE "later.overdue"
            "events whose time has come are not published"
            or "run a relay of this version, check its log, and end long transactions";
        Optional Warning LETTERS_SKIPPED "letters.skipped"
            "dead letters never expire, so they use space, and relays keep counting them"
            or "delete those that nobody needs with postrider dead-letters drop --state skipped";
        Optional Problem FILE_FOLDER "file.folder" "the relay does not create folders"
            or "create the folder";
        Optional Problem FILE_RIGHTS "file.rights"
            "the relay must write the file, and create files beside it"
            or "let the relay's user write the file and its folder";
        Optional Warning FILE_SPACE "file.space" "on a full disk, appends and deliveries fail"
            or "free some space";
        Optional Warning FILE_VOLATILE "file.volatile"
            "an in-memory file system loses every event at a reboot" or "move the file to a disk";
        Optional Problem FILE_NETWORK "file.network"
            "SQLite's locks and shared memory do not work over a network, so the file gets damaged"
            or "move the file to a local disk";
        Optional Warning FILE_SYNC "file.sync"
            "a power cut can lose events that were already confirmed" or "turn syncing on again";
        Optional Warning TLS_DAYS_LEFT "tls.days-left"
            "connections fail when the server's certificate expires" or "renew the certificate";
        Optional Warning TLS_FILES "tls.files"
            "connections fail when the client's certificate or its CA expires"
            or "replace the file";
        Connect Problem TOKEN_REFUSED "token.refused" "without a token, the relay cannot log in"
            => "correct the identity, secret or command that the reported cause names; see \
                docs/logins.md";
        Connect Problem TOKEN_UNAVAILABLE "token.unavailable"
            "the relay cannot log in after its last token has expired"
            => "check the token service, file or command; the relay then resumes by itself";
        Optional Warning RELAYS_VERSIONS "relays.versions"
            "a partition's behaviour depends on which relay holds it"
            => "finish the upgrade, so that all relays run the same version";
        Optional Warning RELAYS_CONFIGURATIONS "relays.configurations"
            "a sink gets events only from the relays whose configuration includes it"
            => "give all relays the same file, then run postrider reload";
        Optional Problem RELAYS_DISAGREE "relays.disagree"
            "a sink gets events only through the relays whose file agrees with its record"
            => "a second service needs a group of its own in [relay], and sink names of its own; \
                otherwise run postrider config apply with the right file, and give it to all \
                relays";
        Optional Note RELAYS_RELOAD "relays.reload"
            "the running relays use a different configuration than the file that was checked"
            => "run postrider reload, and restart the relays if the command asks for it";
        Optional Problem RELAY_HALTED "relay.halted"
            "the sink gets no events until the relay is restarted"
            => "correct the reported cause, then restart the relay";
        Optional Problem RELAY_RETRY_AFTER "relay.retry-after"
            "the receiver asked the relay to wait, so events are delayed"
            => "check why the receiver asks the relay to wait; to end the pause early, restart the \
                relay";
        Optional Problem RELAY_READING "relay.reading" "the partition's events are not delivered"
            => "correct the reported cause; the relay then resumes by itself";
        Optional Problem RELAY_CHECKPOINTS "relay.checkpoints"
            "without checkpoints, the relay soon stops reading, and sends events again after a \
                crash" => "correct the reported cause; the relay then resumes by itself";
        Optional Problem RELAY_LEASES "relay.leases"
            "after each lost lease, the events since the last checkpoint are sent again"
            => "find what slows the database's writes, or set lease_ttl to more than four times \
                its longest response time";
        Optional Problem RELAY_READY "relay.ready"
            "the relay reports a problem that no other check covers"
            => "correct the reported cause; for details, request /readyz with viewer_token as the \
                bearer token";
        Optional Warning SINK_ADVICE "sink.advice"
            "the sink reports a warning that no other check covers"
            or "follow the advice in the message";
        Delivery Problem LETTERS_OVERSIZE "letters.oversize"
            "the event is never delivered, later events of its key wait, and retention deletes \
                nothing while it is parked"
            => "copy the event's row from the outbox, and send its content by other means";
        Delivery Problem FILE_READER "file.reader" "events wait until a program reads the pipe"
            => "for a named pipe, start its reader; for an unnamed pipe, restart both programs";
    }
}
