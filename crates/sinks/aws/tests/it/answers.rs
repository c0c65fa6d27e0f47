//! What each answer of AWS means.

use postrider_servers::aws::Reply;
use serde_json::json;

use crate::{BOTH, build_record, describe, expect_failure, list_records, open_queue, start};

#[tokio::test]
async fn each_refusal_of_a_request_has_its_kind_and_is_not_retried() {
    for (status, code, words, expected) in [
        (400, "RequestThrottled", "", "throttled aws.throttled"),
        (400, "KMS.ThrottlingException", "", "throttled aws.throttled"),
        (403, "OverLimit", "", "throttled aws.throttled"),
        (429, "", "", "throttled aws.throttled"),
        (403, "ExpiredToken", "", "transient aws.credentials"),
        (400, "UnrecognizedClientException", "", "transient aws.credentials"),
        (403, "AccessDenied", "", "throttled sink.rights"),
        (403, "AuthorizationError", "", "throttled sink.rights"),
        (400, "KMS.NotFoundException", "", "throttled aws.encryption"),
        (400, "KMSAccessDenied", "", "throttled aws.encryption"),
        (400, "AWS.SimpleQueueService.NonExistentQueue", "", "throttled sink.destination"),
        (404, "NotFound", "", "throttled sink.destination"),
        (400, "BatchRequestTooLong", "", "permanent aws.size"),
        (400, "InvalidParameter", "Invalid parameter: Message too long", "permanent aws.size"),
        (413, "", "", "permanent aws.size"),
        (400, "InvalidParameter", "Invalid parameter: TopicArn", "transient aws.refused"),
        (500, "InternalError", "", "transient -"),
        (404, "", "", "transient -"),
        (307, "", "", "transient -"),
    ] {
        let (front, requests) = start(move |request| {
            let mut reply = request.refuse(status, code, words);
            reply.headers.insert("location".into(), "/".into());
            reply
        });
        for open in BOTH {
            assert_eq!(
                describe(&open(&front, "q", ""), &list_records(1)).await,
                [expected],
                "{code}"
            );
            assert_eq!(requests.try_iter().count(), 1, "{code}");
        }
    }
}

#[tokio::test]
async fn only_throttling_of_the_one_destination_slows_the_whole_sink() {
    for (code, name, is_over_quota) in [
        ("RequestThrottled", "q", true),
        ("RequestThrottled", "{topic}", false),
        ("AccessDenied", "q", false),
    ] {
        let (front, _requests) = start(move |request| request.refuse(400, code, ""));
        for open in BOTH {
            let error = expect_failure(&open(&front, name, "")).await;
            assert_eq!(error.is_over_quota(), is_over_quota, "{code} {name}");
        }
    }
}

#[tokio::test]
async fn a_missing_queue_parks_only_on_request() {
    let (front, _) = start(|request| request.refuse(400, "QueueDoesNotExist", ""));
    let sink = open_queue(&front, "q", "unroutable = 'park'");
    assert_eq!(describe(&sink, &list_records(1)).await, ["permanent sink.destination"]);
}

#[tokio::test]
async fn entries_are_judged_by_their_ids_and_codes() {
    let failed = [("3", "InternalError"), ("0", "InvalidParameterValue"), ("2", "Throttling")];
    let stored = ["9", "3", "1"];
    let json = json!({
        "Failed": failed.map(|(id, code)| json!({"Id": id, "Code": code, "SenderFault": true})),
        "Successful": stored.map(|id| json!({"Id": id, "MessageId": "m", "MD5OfMessageBody": ""})),
    });
    let fault = "<SenderFault>true</SenderFault>";
    let xml = format!(
        "<PublishBatchResponse><PublishBatchResult><Failed>{}</Failed><Successful>{}</Successful>\
         </PublishBatchResult></PublishBatchResponse>",
        failed
            .map(|(id, code)| format!("<member><Id>{id}</Id><Code>{code}</Code>{fault}</member>"))
            .concat(),
        stored.map(|id| format!("<member><Id>{id}</Id></member>")).concat(),
    );
    for (open, body) in BOTH.into_iter().zip([json.to_string(), xml]) {
        let (front, _) = start(move |_| Reply::new(200, &body));
        assert_eq!(
            describe(&open(&front, "q", ""), &list_records(5)).await,
            [
                "permanent aws.refused",
                "Confirmed",
                "throttled aws.throttled",
                "transient -",
                "transient -"
            ]
        );
    }
}

#[tokio::test]
async fn a_batch_above_the_queues_own_limit_fails_only_its_large_event() {
    let (front, _) = start(|request| match request.body.len() {
        ..2_000 => request.confirm(),
        _ => request.refuse(400, "AWS.SimpleQueueService.BatchRequestTooLong", ""),
    });
    let records = [("a", 900), ("b", 3_000), ("c", 900)]
        .map(|(key, bytes)| build_record(key, &vec![b'x'; bytes], &[]));
    let outcomes = describe(&open_queue(&front, "q", ""), &records).await;
    assert_eq!(outcomes, ["Confirmed", "permanent aws.size", "Confirmed"]);
}

#[tokio::test]
async fn the_words_of_aws_are_evidence_without_the_session_token() {
    let (front, _) = start(|request| {
        let words = format!("should have been {:?}", request.headers);
        assert!(words.contains("tok3n"));
        request.refuse(403, "SignatureDoesNotMatch", &words)
    });
    for open in BOTH {
        let error = expect_failure(&open(&front, "q", "session_token = 'tok3n'")).await;
        let evidence = error.evidence().unwrap();
        assert_eq!(evidence.status(), Some("403 SignatureDoesNotMatch"));
        assert!(evidence.answer().contains("should have") && !evidence.answer().contains("tok3n"));
        assert!(!format!("{error:?}").contains("should have"), "{error:?}");
    }
}

#[tokio::test]
async fn a_refused_entry_and_a_long_page_keep_their_evidence() {
    let entry = json!({"Id": "0", "Code": "a\nb", "Message": "<b>no", "SenderFault": true});
    for reply in
        [Reply::new(200, json!({"Failed": [entry]})), Reply::new(502, "<b>no".repeat(1 << 20))]
    {
        let is_long = reply.status == 502;
        let (front, _) = start(move |_| reply.clone());
        let error = expect_failure(&open_queue(&front, "q", "")).await;
        assert!(error.evidence().unwrap().answer().contains("<b>no"));
        assert_eq!(error.evidence().unwrap().is_truncated(), is_long);
        assert!(!error.chain().contains(['\n', '<']), "{error:?}");
    }
}
