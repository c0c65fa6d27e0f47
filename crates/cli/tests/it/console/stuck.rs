//! A stuck event on the console of the relay that does not hold it, and the console behind a proxy.

use super::browser::Browser;
use crate::giving_way::poison::poison_the_idle_relay;
use crate::giving_way::start_group;
use crate::harness::{DEADLINE, Home, parse_address, send_http_with};
use crate::shop::{Arrivals, Endpoint, FEED, Shop, repeat_during, start_server, wait_until};

#[test]
#[ignore = "slow, needs: postgres, browser, node"]
fn the_other_relays_overview_leads_to_a_stuck_event_and_its_command_frees_the_key() {
    let server = start_server();
    let shop = Shop::create(&server, "shop", FEED);
    let endpoint = Endpoint::start(Arrivals::default());
    let sink = endpoint.describe_sink("billing") + "max_attempts = 1000\n";
    let relays = start_group(&shop, [sink.clone(), sink]);
    let key = poison_the_idle_relay(&shop, &relays, &endpoint);
    let write = || shop.append(1);
    repeat_during(write, || {
        let is_told = |text: String| text.contains("keeps failing");
        wait_until("both relays know of it", DEADLINE, || {
            relays.iter().all(|relay| is_told(relay.get("/readyz?format=json").1))
        });
        let has_failures =
            |at: &usize| relays[*at].get("/api/v1/sink?sink=billing").1.contains("\"attempt\"");
        let holder = (0..2).find(has_failures).expect("a holder");
        let (id, other) = (relays[holder].read_id(), &relays[1 - holder]);
        let browser = Browser::start(format!("http://{}", other.admin));
        browser.open("/");
        browser.check("stuck-overview");
        browser.click("Show the event");
        let text = browser.read();
        for part in [&format!("k{key}"), "last answer was 500", &id] {
            assert!(text.contains(part), "{part}: {text}");
        }
        browser.check("stuck-event");
        browser.click("Tail");
        assert!(browser.read().contains("confirmed"), "{}", browser.read());
        browser.check("stuck-tail");
        browser.open(&format!("/tail?key=k{key}"));
        assert!(browser.read().contains("failing"), "{}", browser.read());
        browser.emulate(390, "dark");
        browser.open("/relays");
        let is_folded = "return !document.querySelector('nav a').checkVisibility()";
        assert_eq!(browser.run(is_folded), Ok(true.into()));
        browser.check("stuck-relays-phone");

        let command = text.split("give it up with postrider ").nth(1).expect("a command");
        other.home.postrider(&Vec::from_iter(command.split(' ').take(9))).expect(0);
        wait_until("no warning is left", DEADLINE, || {
            shop.count_dead_letters() == 1
                && other.home.postrider(&["status", "--check"]).code == Some(0)
        });
    });
}

#[test]
fn a_proxys_path_goes_before_every_link_unless_it_could_lead_elsewhere() {
    let home = Home::with_outbox();
    let file = "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[[sink]]\nkind = 'jsonl'\npath = 'o'\n";
    home.write("postrider.toml", file);
    let relay = home.start(&["run", "--admin", "127.0.0.1:0"]);
    let address = parse_address(&relay.wait_for_line("metrics and health at"));
    for (given, used) in [("/ops/relay/", "/ops/relay"), ("//evil.example", ""), ("/\"><b", "")] {
        let headers = format!("host: {address}\r\nx-forwarded-prefix: {given}");
        let (_, page) = send_http_with(address, "GET /", &headers, "");
        assert!(page.contains(&format!(" href=\"{used}/\"")), "{page}");
        let links = Vec::from_iter(page.split(" href=\"").skip(1).filter(|it| it.starts_with('/')));
        assert!(links.len() > 5 && links.iter().all(|link| link.starts_with(used)), "{page}");
        assert!(page.contains(&format!(" src=\"{used}/console.js?")), "{page}");
    }
}
