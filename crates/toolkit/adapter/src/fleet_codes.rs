//! The error codes of a fleet.

postrider_core::codes! {
    /// What concerns the list of members, or the fleet as a whole.
    FLEET {
        Optional Problem FLEET_LIST "fleet.list"
            "while the list of members is unreadable, no member is added, changed or removed"
            or "correct the folder or the query that the message names";
        Optional Problem FLEET_MEMBER "fleet.member"
            "a member with a wrong entry does not run, and its events wait"
            or "correct the file or the row that the message names";
        Optional Problem FLEET_SAME_DATABASE "fleet.same-database"
            "two members on one outbox would each get a part of its events"
            or "give each member its own database, or remove one of them";
        Optional Problem FLEET_OWNER "fleet.owner"
            "an outbox serves one route or member, so that no event reaches another's sinks"
            or "correct the address, or confirm the move with postrider init --take-over";
        Optional Problem FLEET_SHRUNK "fleet.shrunk"
            "the events of a member that is not listed wait in its outbox"
            or "correct the list; if it is right, run postrider reload";
        Optional Problem FLEET_SLOT "fleet.slot"
            "a replication slot without a reader keeps the log of the whole server"
            or "list its member again, or drop the slot";
        Optional Note FLEET_START "fleet.start"
            "with from = \"now\", a member's earlier events are never delivered"
            or "run postrider init for a new member before it appends, or remove `from`";
        Optional Problem FLEET_WATCH "fleet.watch"
            "without a server's statistics, its sleeping members are polled and wake later"
            or "correct the reported cause";
    }
}
