//! The procedures for applications in other languages.

use super::fixture::{Session, run};
use crate::sql::text::FILES;

const ID: &str = "018f0000-0000-7000-8000-00000000000a";

async fn call(session: &mut Session, procedure: &str) -> String {
    let sets = session.run(&format!("exec changefeed.{procedure}")).await;
    sets[0][0].get::<&str, _>("result").expect("a text").to_owned()
}

#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn a_transaction_appends_text_lists_its_events_and_handles_an_id_once() {
    run(|fixture| async move {
        for (_, file) in &FILES[1..] {
            fixture.migrate(file).await;
        }
        if fixture.is_babelfish() {
            return;
        }
        let session = &mut fixture.open_session().await;
        session.run("exec changefeed.create_partitions 1; begin transaction").await;
        let event = format!(r#"{{"key":1,"topic":"t","type":"T","id":"{ID}","base64":"AP8="}}"#);
        let twice = format!("append_many N'[{event},{event}]'");
        assert_eq!(call(session, &format!("{twice}, N'ignore'")).await, format!("{ID},{ID}"));
        // The pair of code units lies across the end of the first piece.
        let json = format!("[\"{}🦀\"]", "a".repeat(1021));
        session.run(&format!("exec changefeed.append_json 2, N't', N'T', N'{json}'")).await;
        let listed = call(session, "appended").await;
        assert_eq!(listed.matches("\"hex\"").count(), 2, "{listed}");
        assert!(listed.contains("\"00FF\"") && listed.contains("61F09FA680225D"), "{listed}");
        for answer in ["true", "false"] {
            assert_eq!(call(session, &format!("first_time N'c', N'{ID}'")).await, answer);
        }
        session.run("commit transaction; begin transaction").await;
        assert_eq!(call(session, "appended").await, "[]");
        assert_eq!(call(session, "prune_inbox N'c', N'0', N'5'").await, "1");
        let refusal = session.expect_refusal(&format!("exec changefeed.{twice}"), 77201).await;
        assert!(format!("{refusal:?}").contains("[append.duplicate]"), "{refusal:?}");
        let misspelt = r#"begin transaction; exec changefeed.append_many N'[{"notBefore":1}]'"#;
        let refusal = fixture.open_session().await.expect_refusal(misspelt, 77102).await;
        assert!(format!("{refusal:?}").contains("notBefore"), "{refusal:?}");
    });
}
