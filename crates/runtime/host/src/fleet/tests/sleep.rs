//! An event that commits at each step of falling asleep.

use futures_util::future::{join, join_all};
use postrider_servers::postgres::{Version, shared};
use tokio::task::JoinSet;

use super::fixture::{APPEND, FLEET, Fixture, Home, SQLITE};
use crate::fleet::MemberState;
use crate::fleet::context::{CheckOutcome, Message};
use crate::fleet::schedule::Action;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// The schedule has decided to stop the relay, which does not know yet.
    Decided,
    Draining,
    Ended,
    /// The last check has found nothing, and the schedule does not know yet.
    Checked,
    Asleep,
}

const STEPS: [Step; 5] = [Step::Decided, Step::Draining, Step::Ended, Step::Checked, Step::Asleep];

async fn start(source: &str) -> Fixture {
    let config = format!("{source}{FLEET}sleep_after = '100ms'");
    let mut fixture = Fixture::start(Home::new(&config, &["a"]));
    fixture.wait_for_relay("a").await;
    fixture
}

/// Lets the awake member fall asleep, and calls `at` at each step up to `last`.
async fn fall_asleep(fixture: &mut Fixture, last: Step, mut at: impl AsyncFnMut(Step, &Home)) {
    let mut stopped = None;
    while stopped.is_none() {
        let message = fixture.receive().await;
        fixture.supervisor.handle(message);
        for (id, action) in fixture.supervisor.decide() {
            match action {
                Action::Stop => stopped = Some(id),
                Action::Check | Action::Start => fixture.supervisor.apply(id, action),
            }
        }
    }
    at(Step::Decided, &fixture.home).await;
    fixture.supervisor.apply(stopped.unwrap(), Action::Stop);
    at(Step::Draining, &fixture.home).await;
    let ended = fixture.intercept(|message| matches!(message, Message::RunEnded(..))).await;
    at(Step::Ended, &fixture.home).await;
    fixture.pass(ended);
    if ![Step::Checked, Step::Asleep].contains(&last) {
        return;
    }
    let is_empty = |message: &Message| match message {
        Message::CheckEnded(_, Ok(CheckOutcome::Found(found))) => !found.can_deliver(),
        _ => false,
    };
    let checked = fixture.intercept(is_empty).await;
    at(Step::Checked, &fixture.home).await;
    // The commit's change token reaches the supervisor before the result of the check.
    for _ in 0..5 {
        let tokens = fixture.intercept(|message| matches!(message, Message::ChangeTokens(_))).await;
        fixture.pass(tokens);
    }
    fixture.pass(checked);
    if last == Step::Asleep {
        fixture.run_until(|fixture| fixture.member("a").connections == 0).await;
        assert_eq!(fixture.member("a").state, MemberState::Asleep);
        at(Step::Asleep, &fixture.home).await;
    }
}

async fn commit_on_sqlite(begin: Step, commit: Step) {
    let mut fixture = start(SQLITE).await;
    let mut open = None;
    fall_asleep(&mut fixture, commit, async |step, home| {
        if step == begin {
            open = Some(home.execute("a", &format!("BEGIN IMMEDIATE; {APPEND}")));
        }
        if step == commit {
            open.as_ref().unwrap().execute_batch("COMMIT").unwrap();
        }
    })
    .await;
    fixture.wait_for_lines("a", 1).await;
    fixture.wait_for_state("a", MemberState::Asleep).await;
    assert_eq!(fixture.home.count_lines("a"), 1, "{commit:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_appended_while_its_member_falls_asleep_arrives_on_sqlite() {
    // SQLite has one writer, so a transaction can stay open only once the relay has ended.
    let open = commit_on_sqlite(Step::Checked, Step::Asleep);
    join(join_all(STEPS.map(|step| commit_on_sqlite(step, step))), open).await;
}

async fn commit_on_postgres(is_open_throughout: bool) {
    const BEGIN: &str = "BEGIN; SELECT postrider.append('k', 't', 'y', '{}'::json)";
    let database = shared(Version::V15).unwrap();
    let url = database.url();
    let source = format!("[source]\nkind = 'postgres-feed'\nurl = '{url}'\npartitions = 1\n");
    let mut fixture = start(&source).await;
    let mut connections = JoinSet::new();
    for (count, commit) in (1..).zip(STEPS) {
        let (client, connection) =
            tokio_postgres::connect(&url, tokio_postgres::NoTls).await.unwrap();
        connections.spawn(connection);
        // This event wakes the member, so that it can fall asleep again.
        database.psql(&format!("{BEGIN}; COMMIT")).unwrap();
        fixture.wait_for_relay("a").await;
        if is_open_throughout {
            client.batch_execute(BEGIN).await.unwrap();
        }
        let mut client = Some(client);
        fall_asleep(&mut fixture, commit, async |step, _| {
            // A session that closes is counted at once.
            if let Some(client) = client.take_if(|_| step == commit) {
                let begin = if is_open_throughout { "" } else { BEGIN };
                client.batch_execute(&format!("{begin}; COMMIT")).await.unwrap();
            }
        })
        .await;
        fixture.wait_for_lines("a", 2 * count).await;
    }
    fixture.wait_for_state("a", MemberState::Asleep).await;
    assert_eq!(fixture.home.count_lines("a"), 2 * STEPS.len());
    let others = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() \
                  AND pid <> pg_backend_pid() AND backend_type = 'client backend'";
    fixture.run_until(|_| database.psql(others).unwrap() == "0").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs: postgres"]
async fn an_event_appended_while_its_member_falls_asleep_arrives_on_postgres() {
    commit_on_postgres(false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs: postgres"]
async fn a_transaction_that_is_open_while_its_member_falls_asleep_arrives_on_postgres() {
    commit_on_postgres(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_for_later_wakes_its_member_and_other_writes_do_not() {
    let mut fixture = start(SQLITE).await;
    fixture.wait_for_state("a", MemberState::Asleep).await;
    let wakes = fixture.member("a").wakes;
    fixture.home.execute("a", "CREATE TABLE other AS SELECT 1");
    let checked = fixture.intercept(|message| matches!(message, Message::CheckEnded(..))).await;
    fixture.pass(checked);
    assert_eq!(fixture.member("a").wakes, wakes);
    let later = "INSERT INTO postrider_append_at (not_before, key, topic, type, content_type, \
                 payload) VALUES (datetime('now', '+3 seconds'), 'k', 't', 'y', 'text/plain', 'x')";
    fixture.home.execute("a", later);
    fixture.wait_for_lines("a", 1).await;
}
