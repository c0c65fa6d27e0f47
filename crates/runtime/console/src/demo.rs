//! The switches that the console shows in `postrider demo`, and nowhere else.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use maud::{Markup, html};
use postrider_host::error::Usage;
use tokio::sync::{Notify, watch};

use crate::params::{Input, Param, Params};

pub(crate) const PATH: &str = "/demo";
pub(crate) const SWITCHES: [Param; 3] = [
    Param::new("fail", "", Input::Switch, ""),
    Param::new("quiet", "", Input::Switch, ""),
    Param::new("press", "", Input::Text, ""),
];

/// An extra button that some modes of the demo add to the console.
#[derive(Debug)]
pub struct DemoButton {
    /// The button's value in the form.
    pub name: &'static str,
    /// The button's text.
    pub label: &'static str,
    /// Wakes the task that handles the button.
    pub pressed: Notify,
}

/// The state that the demo shares with its console.
#[derive(Debug, Default)]
pub struct Demo {
    /// The URL of the contacts service's web page.
    pub page: String,
    /// Whether the receiver refuses every event.
    pub is_failing: Arc<AtomicBool>,
    /// Whether somebody has opened the console. The demo generates no traffic before that, so a
    /// script sees only the events that it has created itself.
    pub is_watched: AtomicBool,
    /// Whether the visitor has stopped the traffic.
    pub is_quiet: AtomicBool,
    /// The extra buttons of this mode of the demo.
    pub buttons: Vec<DemoButton>,
    /// A sentence about the effect of the button that was pressed last.
    pub note: watch::Sender<String>,
    /// A sentence with the counts of the demo's receivers or readers.
    pub figures: watch::Sender<String>,
}

impl Demo {
    /// Returns whether the demo should append events by itself now.
    pub fn has_traffic(&self) -> bool {
        self.is_watched.load(Relaxed) && !self.is_quiet.load(Relaxed)
    }

    pub(crate) fn set_switches(&self, form: &Params) -> Result<(), Usage> {
        if let Some(name) = form.get("press") {
            let button = self.buttons.iter().find(|button| button.name == name);
            button.ok_or(Usage("this demo has no such button".to_owned()))?.pressed.notify_one();
        }
        for (param, switch) in SWITCHES.iter().zip([&*self.is_failing, &self.is_quiet]) {
            if form.get(param.name).is_some() {
                switch.store(form.is_on(param.name), Relaxed);
            }
        }
        Ok(())
    }

    /// Renders the demo's buttons and a hint about what the visitor should try next. Sets
    /// `is_watched`, which starts the demo's traffic.
    pub(crate) fn greet_visitor(&self, has_dead_letters: bool) -> Markup {
        self.is_watched.store(true, Relaxed);
        let is_failing = self.is_failing.load(Relaxed);
        let is_quiet = self.is_quiet.load(Relaxed);
        let figures = self.figures.borrow().clone();
        let note = self.note.borrow().clone();
        html! {
            form.banner.demo method="post" action=(PATH) {
                p #step {
                    strong { "Demo. " }
                    @if is_failing {
                        "The receiver refuses events, so the relay parks them. "
                        a href="/sink?sink=webhook" { "Read its answer" } ", then repair it."
                    } @else if has_dead_letters {
                        "The receiver works again, and nothing is lost. "
                        a href="/dead-letters/requeue?all=true" { "Requeue the dead letters" } "."
                    } @else {
                        "This relay delivers the events of a "
                        a href=(self.page) { "contacts service" } " to a receiver."
                    }
                }
                button.primary[self.buttons.is_empty()] name="fail" value=(!is_failing) {
                    (if is_failing { "Repair the receiver" } else { "Make the receiver fail" })
                }
                button name="quiet" value=(!is_quiet) {
                    (if is_quiet { "Start traffic" } else { "Stop traffic" })
                }
            }
            @if !figures.is_empty() {
                form.banner.demo method="post" action=(PATH) {
                    p { strong #figures { (figures) } " " span #note { (note) } }
                    @for button in &self.buttons {
                        button.primary name="press" value=(button.name) { (button.label) }
                    }
                }
            }
        }
    }
}
