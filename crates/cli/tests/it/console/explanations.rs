//! What the console explains, in a browser.

use serde_json::json;

use super::browser::Browser;
use super::fixture::{ANSWER, Fixture, HOSTILE_ANSWER, seed_dead_letters};
use super::tasks::sign_in;
use crate::harness::eventually;
use crate::operate::fixture::{OPERATOR, Tenants};

#[test]
#[ignore = "needs: browser, node"]
fn the_receivers_words_are_two_clicks_away_and_can_be_copied() {
    let fixture = Fixture::start();
    fixture.home.append(&[("order-42", "Refund")]);
    fixture.wait_for_dead_letters("", 1);
    let browser = sign_in(&fixture);
    browser.run_command("Emulation.setTimezoneOverride", json!({"timezoneId": "Asia/Kolkata"}));
    browser.click("Dead letters");
    browser.click("No. 1");
    browser.wait_for_text("{ \"error\": \"vat_id is required\" }");

    let permissions = ["clipboardReadWrite", "clipboardSanitizedWrite"];
    browser.run_command("Browser.grantPermissions", json!({"permissions": permissions}));
    browser.act("//button[. = 'Copy']", "click", &json!({}));
    let paste = || browser.run("return navigator.clipboard.readText()").ok();
    eventually("the original is copied", || paste().filter(|text| text == ANSWER));

    let script = "const time = document.querySelector('time');
        time.dateTime = '2020-01-01T20:00:00.000Z';
        showTimes();
        return time.title";
    assert_eq!(browser.run(script), Ok(json!("2020-01-01 20:00:00.000 UTC")));
    browser.wait_for_text("ago 2020-01-02 01:30:00");
    browser.click("Dead letters");
    browser.fill("Parked from", "2020-01-02 1:30");
    browser.click("Filter");
    browser.click("Drop all");
    browser.wait_for_text("from 2020-01-01T20:00:00.000Z");
}

#[test]
#[ignore = "slow, needs: browser, node"]
fn every_page_is_accessible_in_an_outage_with_10_000_dead_letters_and_long_values() {
    let fixture = Fixture::start();
    fixture.receiver.set_answer(422, HOSTILE_ANSWER.repeat(100));
    fixture.home.append(&[(&"W".repeat(200), &"Refund".repeat(20))]);
    fixture.wait_for_dead_letters("", 1);
    seed_dead_letters(&fixture.home, 9_999);
    fixture.receiver.set_answer(503, HOSTILE_ANSWER);
    let keys: Vec<_> = (0..30).map(|number| format!("key-{number}")).collect();
    fixture.home.append(&Vec::from_iter(keys.iter().map(|key| (key.as_str(), "Refund"))));
    fixture.post("replays/start", json!({"sink": "billing", "from": "oldest", "dryRun": true}));
    let id = fixture.get("dead-letter?id=1")["letter"]["event"]["id"].clone();
    let browser = sign_in(&fixture);
    browser.click("Show its failures");
    browser.wait_for_text("<script>document.title='run'</script><img src=/x>");
    let read_menu = || browser.run("return document.querySelector('nav').textContent").ok();
    eventually("a count", || {
        read_menu().filter(|menu| menu.to_string().contains("letters 10,000"))
    });
    let pages = format!(
        "overview attention consumers sink?sink=billing tail search?q=key-1 event?id={} \
         dead-letters dead-letters?by=cause dead-letter?id=1 replays partitions relays history \
         configuration",
        id.as_str().expect("an id")
    );
    for (number, page) in pages.split(' ').enumerate() {
        browser.open(&format!("/{page}"));
        browser.check(&format!("outage-{number:02}"));
        let injected = "return document.querySelectorAll('main script, main img').length";
        assert_eq!(browser.run(injected), Ok(json!(0)), "{page}");
    }
}

#[cfg(feature = "demo-sqlite")]
#[test]
#[ignore = "slow, needs: browser, node"]
fn a_visitor_of_the_demo_sees_parking_and_requeueing() {
    use crate::harness::{Home, parse_address, send_http};

    let home = Home::new();
    let demo = home.start(&["demo", "--listen", "127.0.0.1:0"]);
    let address = parse_address(&demo.wait_for_line("Start here"));
    let browser = super::browser::Browser::start(format!("http://{address}"));
    browser.open("/");
    demo.wait_for_line("arrived");
    browser.click("Make the receiver fail");
    browser.wait_for_text("Show parked dead letters");
    browser.click("Read its answer");
    browser.wait_for_text("vatId");
    browser.check("demo");
    browser.click("Repair the receiver");
    browser.click("Requeue the dead letters");
    browser.click("Requeue dead letters");
    let list = || send_http(address, "GET /api/v1/dead-letters", "").1;
    eventually("all are delivered", || list().contains("\"total\":0").then_some(()));
}

#[test]
#[ignore = "slow, needs: browser, node"]
fn an_operator_finds_the_worst_member_of_a_fleet_and_pauses_a_sleeping_one() {
    let fleet = Tenants::new(11, "");
    fleet.add_damaged("globex");
    let relay = fleet.start();
    fleet.append("t07", "Refund");
    relay.wait_for_sample("postrider_member_dead_letters{member=\"t07\"} 1\n");
    relay.wait_for_state("asleep", 11);
    let browser = Browser::start(format!("http://{}", relay.address));
    browser.open("/members/t03");
    browser.fill("Token", OPERATOR);
    browser.click("Sign in");
    browser.wait_for_text("This member sleeps");
    browser.check("member");
    browser.click("Pause");
    browser.click("Pause delivery");
    browser.wait_for_text("t03: Overview");
    browser.click("All members");
    browser.wait_for_text("3 of 12 members to look at.");
    browser.check("members");
    browser.emulate(390, "dark");
    browser.check("members-narrow");
    browser.click("globex");
    browser.click("Sign out");
    browser.wait_for_text("This console needs a token.");
}

#[test]
#[ignore = "slow, needs: browser, node"]
fn a_phones_first_screen_shows_a_dead_letter() {
    let fixture = Fixture::start();
    fixture.home.append(&[("order-42", "Refund")]);
    fixture.wait_for_dead_letters("", 1);
    let browser = sign_in(&fixture);
    browser.emulate(390, "light");
    browser.click("Dead letters");
    browser.check("dead-letters-light-390");
    let top = browser.run("return document.querySelector('tbody tr').getBoundingClientRect().top");
    let top = top.expect("a row").as_f64().expect("a number");
    // A phone's browser shows about 660 px of a page, and the row needs some of them.
    assert!(top < 500.0, "the first row begins at {top} px");
    browser.act("//summary[. = 'Filters']", "click", &json!({}));
    browser.fill("Key", "order-7");
    browser.click("Filter");
    browser.wait_for_text("Filters (1 set) 0 dead letters");
}

#[test]
#[ignore = "slow, needs: browser, node"]
fn an_operator_requeues_one_cause_in_all_members_with_three_clicks() {
    let fleet = Tenants::with_parked(3, &["t00", "t02"]);
    fleet.add_damaged("globex");
    fleet.receiver.refuse_bodies_with(None);
    let relay = fleet.start();
    relay.wait_for_state("asleep", 3);
    let browser = Browser::start(format!("http://{}", relay.address));
    browser.open("/");
    browser.fill("Token", OPERATOR);
    browser.click("Sign in");

    browser.click("Dead letters by cause");
    browser.wait_for_text("2 parked dead letters, 1 cause");
    browser.check("causes");
    browser.emulate(390, "dark");
    browser.check("causes-narrow");
    browser.click_in("webhook.refused", "Requeue");
    browser.wait_for_text("2 dead letters will be requeued in 2 members");
    browser.check("causes-requeue");
    browser.click("Requeue in all members");
    browser.wait_for_text("2 dead letters requeued in 2 members");
    fleet.wait_for_deliveries(2);
}

#[test]
#[ignore = "slow, needs: browser, node"]
fn a_phone_shows_a_problems_badge_above_its_text() {
    let fixture = Fixture::start();
    fixture.home.append(&[("order-42", "Refund")]);
    fixture.wait_for_dead_letters("", 1);
    let browser = sign_in(&fixture);
    browser.emulate(390, "light");
    browser.click("Overview");
    browser.wait_for_text("needs an operator");
    let script = "const find = (part) =>
            document.querySelector('.card.line > ' + part).getBoundingClientRect();
        return find('.badge').bottom <= find('p').top";
    assert_eq!(browser.run(script), Ok(json!(true)));
}
