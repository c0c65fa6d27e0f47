//! The codes of a fleet.

postrider_core::codes! {
    /// What concerns the list of members, or the fleet as a whole.
    FLEET {
        Optional Problem FLEET_LIST "fleet.list"
            "while the list of members is unreadable, no member is added, changed or removed"
            or "correct the folder or the query that the message names";
        Optional Problem FLEET_MEMBER "fleet.member"
            "a member with a wrong entry does not start, or keeps its previous values"
            or "correct the file or the row that the message names";
        Optional Problem FLEET_SAME_DATABASE "fleet.same-database"
            "two members on one outbox would each get a part of its events"
            or "give each member its own database, or remove one of them";
        Optional Problem FLEET_WATCH "fleet.watch"
            "without a server's statistics, its sleeping members are polled and wake later"
            or "correct the reported cause";
    }
}
