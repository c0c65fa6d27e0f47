//! The procedures for applications in other languages.

use super::fixture::{run, to_hex};

const ID: &str = "018f0000-0000-7000-8000-00000000000a";

#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn a_transaction_appends_text_lists_its_events_and_handles_an_id_once() {
    run(|fixture| async move {
        fixture.migrate_relay().await;
        let session = &mut fixture.open_session().await;
        session.run("exec changefeed.create_partitions 1; begin transaction").await;
        let event = format!(r#"{{"key":1,"topic":"t","type":"T","id":"{ID}","base64":"AP8="}}"#);
        let twice = format!("append_many N'[{event},{event}]'");
        assert_eq!(session.call(&format!("{twice}, N'ignore'")).await, format!("{ID},{ID}"));
        // The pair of code units lies across the end of the first piece, and 128 KiB are passed.
        let json = format!("[\"{}🦀é{}\"]\n", "a".repeat(1021), "b".repeat(140_000));
        session.run(&format!("exec changefeed.append_json N'2', N't', N'T', N'{json}'")).await;
        let payloads = "select payload from changefeed.[outbox] order by order_sequence";
        let rows = session.run(payloads).await.into_iter().flatten();
        let saved = Vec::from_iter(rows.map(|row| to_hex(row.get(0).expect("a payload"))));
        assert!(saved == [to_hex(&[0, 255]), to_hex(json.as_bytes())], "{saved:.100?}");
        // Babelfish has no ids of transactions, and so no procedure appended.
        let can_list = !fixture.is_babelfish();
        if can_list {
            let listed = session.call("appended").await;
            assert_eq!(listed.matches("\"hex\"").count(), 2, "{listed}");
            assert!(listed.contains("\"00FF\"") && listed.contains("61F09FA680C3A9"), "{listed}");
        }
        for answer in ["true", "false"] {
            assert_eq!(session.call(&format!("first_time N'c', N'{ID}'")).await, answer);
        }
        session.run("commit transaction; begin transaction").await;
        if can_list {
            assert_eq!(session.call("appended").await, "[]");
        }
        assert_eq!(session.call("prune_inbox N'c', N'0', N'5'").await, "1");
        let refusal = session.expect_refusal(&format!("exec changefeed.{twice}"), 77201).await;
        assert!(format!("{refusal:?}").contains("[append.duplicate]"), "{refusal:?}");
        let misspelt = r#"exec changefeed.append_many N'[{"notBefore":1}]'"#;
        let refusal = session.expect_refusal(misspelt, 77102).await;
        assert!(format!("{refusal:?}").contains("notBefore"), "{refusal:?}");
    });
}
