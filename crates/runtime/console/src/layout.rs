//! The frame around every page, and the console's static files.
//!
//! Invariant: a page loads nothing but the three files in [`ASSETS`], and shows an anonymous client
//! nothing about the relay.

use std::sync::LazyLock;

use axum::response::{Html, IntoResponse, Response};
use maud::{DOCTYPE, Markup, html};
use postrider_core::Clock;
use postrider_relay::SystemClock;
use sha2::{Digest, Sha256};

use crate::access::Role;
use crate::call::Call;
use crate::html::{count, render_text};
use crate::pages::{MENU, causes, find, fleet_relays};
use crate::route::{API, MEMBERS};
use crate::state::Outcome;

/// Each file's path, media type and content.
pub(crate) const ASSETS: [(&str, &str, &str); 3] = [
    ("/console.css", "text/css; charset=utf-8", include_str!("assets/console.css")),
    ("/console.js", "text/javascript; charset=utf-8", include_str!("assets/console.js")),
    ("/icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
];

/// A hash of the static files. It is part of their URLs, so that browsers can cache them.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    let digest = Sha256::digest(ASSETS.map(|(.., content)| content).concat());
    digest[..4].iter().map(|byte| format!("{byte:02x}")).collect()
});

/// Puts `content` into the frame. `current` is the path of the menu's link that is marked.
pub(crate) fn answer_html(
    call: &Call,
    current: &str,
    title: &str,
    doc: &str,
    content: Markup,
) -> Response {
    let version = VERSION.as_str();
    let is_known = call.role >= Role::Viewer;
    let demo = if is_known { call.console.demo.as_ref() } else { None };
    let member = call.member.as_ref().map(|one| &one.view.local);
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title {
                    (title)
                    @if let Some(member) = member { " · " (member.name) }
                    " · Postrider"
                }
                link rel="icon" href={ "/icon.svg?" (version) };
                link rel="stylesheet" href={ "/console.css?" (version) };
                script defer src={ "/console.js?" (version) } {}
            }
            body.alone[!is_known] data-now=(SystemClock.now().as_millis()) {
                a.skip href="#main" { "Skip to content" }
                header {
                    a.brand href="/" {
                        img src={ "/icon.svg?" (version) } alt="" width="26" height="26";
                        "Postrider"
                    }
                    @if is_known {
                        details.fold.menu open { summary { "Menu" } (render_menu(call, current)) }
                    }
                }
                main #main tabindex="-1" {
                    @if let Some(demo) = demo {
                        (demo.greet_visitor(find_count(call, "/dead-letters").is_some()))
                    }
                    .title {
                        div {
                            h1 {
                                @if let Some(one) = member { (render_text(&one.name)) ": " }
                                (title)
                            }
                            p { (doc) }
                        }
                        @if is_known { (find::render_box(call)) }
                        button #hold hidden type="button" { "Stop updates" }
                    }
                    p #offline.banner.bad role="alert" hidden {}
                    (content)
                }
                @if is_known { (render_session(call)) }
            }
        }
    };
    Html(page.into_string()).into_response()
}

fn render_menu(call: &Call, current: &str) -> Markup {
    let link = |path: &str, title: &str| {
        html! { a href=(path) aria-current=[(path == current).then_some("page")] {
            (title)
            @if let Some(number) = find_count(call, path) {
                @let is_bad = path != "/consumers";
                " " span.badge.bad[is_bad].plain[!is_bad] { (count(number)) }
            }
        } }
    };
    html! {
        nav aria-label="Console" {
            @if call.handle.fleet().is_some() { (link(MEMBERS, "All members")) }
            @if call.is_for_fleet() {
                @for page in [&causes::PAGE, &fleet_relays::PAGE] { (link(page.path, page.title)) }
            } @else {
                @for (group, pages) in MENU {
                    span.group aria-hidden="true" { (group) }
                    @for page in *pages { (link(page.path, page.title)) }
                }
            }
        }
    }
}

fn render_session(call: &Call) -> Markup {
    html! {
        footer.session {
            span { (if call.is_operator() { "Operator" } else { "Viewer" }) }
            @if !call.is_operator() && call.config.admin.keys.operator_token.is_none() {
                span { "To make changes, set operator_token in [admin]." }
            }
            span { "Version " (postrider_host::build::describe_version()) }
            span #zone { "Times in UTC" }
            a href={ (API) "/openapi.json" } { "API" }
            @if call.config.admin.has_tokens() {
                form method="post" action="/logout" { button { "Sign out" } }
            }
        }
    }
}

fn find_count(call: &Call, path: &str) -> Option<u64> {
    call.counts.iter().find(|(own, number)| *own == path && *number > 0).map(|(_, number)| *number)
}

pub(crate) fn render_error(reason: &str) -> Markup {
    html! { p.banner.bad role="alert" { (render_text(reason)) } }
}

pub(crate) fn render_outcome(outcome: &Outcome) -> Markup {
    html! {
        .banner.good role="status" {
            p { (render_text(&outcome.message)) }
            @if let Some(undo) = &outcome.undo { a.button href=(undo) { "Undo" } }
        }
    }
}

/// Renders the form that asks for a token. Afterwards the browser goes to `next`.
pub(crate) fn render_login(next: &str) -> Markup {
    html! {
        form.card.change method="post" action="/login" {
            input type="hidden" name="next" value=(next);
            .field {
                label for="token" { "Token" }
                input #token name="token" type="password" required autocomplete="current-password"
                    aria-describedby="token-hint";
                small #token-hint { "Enter viewer_token or operator_token from the [admin] \
                     section." }
            }
            .buttons { button.primary { "Sign in" } }
        }
    }
}
