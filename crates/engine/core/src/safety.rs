//! The rule for a destination that can be seen to lose or reorder events: the sink waits.
//!
//! A sink reports such a set-up as a [`Notice`] whose code has the step [`Step::Safety`], and calls
//! [`refuse_unsafe`] before it sends. The sink's setting `accept` lists the codes whose risk the
//! user takes.
//!
//! Invariant: the relay, `init`, `doctor` and `config plan` all judge with [`is_refused`].

use crate::{Code, Error, Notice, Result, Step};

/// The name of the setting that lists the accepted codes.
pub const ACCEPT_KEY: &str = "accept";

/// Returns whether a finding with this code makes a sink wait.
pub fn is_refused(code: &Code, accept: &[String]) -> bool {
    code.step == Step::Safety && !accept.iter().any(|id| id == code.id)
}

/// Returns the notices, if none of them makes the sink wait.
///
/// # Errors
/// `Transient`, with the code of the first refused finding. The message names every refused
/// finding with its remedy. The relay waits for as long as a sink returns this error, or an error
/// that has it as its cause and no code of its own: see [`Error::is_unsafe_destination`].
pub fn refuse_unsafe(notices: Vec<Notice>, accept: &[String]) -> Result<Vec<Notice>> {
    let (mut problems, mut remedies, mut codes) = (Vec::new(), Vec::new(), Vec::new());
    for notice in &notices {
        let Some(code) = notice.code.filter(|code| is_refused(code, accept)) else { continue };
        push_new(&mut problems, notice.problem());
        push_new(&mut remedies, notice.remedy().unwrap_or(code.remedy));
        push_new(&mut codes, code);
    }
    let Some(first) = codes.first() else { return Ok(notices) };
    let problem = format!("the destination is unsafe, so events wait: {}", problems.join("; "));
    let remedy = format!("{}; {}", remedies.join("; "), describe_accepting(&codes, accept));
    Err(Error::transient(problem).with_remedy(remedy).with_code(*first))
}

fn push_new<T: PartialEq>(list: &mut Vec<T>, item: T) {
    if !list.contains(&item) {
        list.push(item);
    }
}

/// Returns the end of a remedy, which gives the `accept` line that adds `codes` to `accept`.
pub fn describe_accepting(codes: &[&Code], accept: &[String]) -> String {
    let ids = accept.iter().map(String::as_str).chain(codes.iter().map(|code| code.id));
    format!("or, to take the risk, set {ACCEPT_KEY} = {:?} on the sink", Vec::from_iter(ids))
}

/// Checks a sink's setting `accept` against the sink's `codes`.
///
/// # Errors
/// `Permanent`, if a word is not the id of one of these codes that has the step `Safety`.
pub fn check_accept(accept: &[String], codes: &[&Code]) -> Result<()> {
    let safety = codes.iter().filter(|code| code.step == Step::Safety);
    let known = Vec::from_iter(safety.map(|code| code.id));
    let Some(word) = accept.iter().find(|word| !known.contains(&word.as_str())) else {
        return Ok(());
    };
    let problem = format!("{word:?} is not a risk that this kind of sink can accept");
    Err(Error::for_setting(ACCEPT_KEY, problem)
        .with_remedy(format!("choose from {}", known.join(", "))))
}

#[cfg(test)]
#[expect(unreachable_pub, reason = "`codes!` declares public constants")]
mod tests {
    use super::*;
    use crate::ErrorKind;

    crate::codes! {
        /// The codes of a printer.
        PRINTER {
            Safety Problem INK "printer.ink" "events fade" or "add ink";
            Safety Problem TRAY "printer.tray" "events fall out" or "close the tray";
            Advice Warning NOISE "printer.noise" "it is loud" or "oil it";
        }
    }

    fn list_findings() -> Vec<Notice> {
        vec![
            NOISE.notice("it squeaks"),
            INK.notice("blue is empty").with_remedy("add blue"),
            TRAY.notice("tray 1 is open"),
            TRAY.notice("tray 2 is open"),
        ]
    }

    #[test]
    fn a_refusal_names_every_finding_its_remedy_and_the_accept_line() {
        let error = refuse_unsafe(list_findings(), &[]).expect_err("unsafe");
        assert_eq!((error.kind(), error.code()), (ErrorKind::Transient, Some(INK)));
        assert_eq!(
            error.to_string(),
            "the destination is unsafe, so events wait: blue is empty; tray 1 is open; tray 2 is \
             open; add blue; close the tray; or, to take the risk, set accept = \
             [\"printer.ink\", \"printer.tray\"] on the sink"
        );
        assert!(Error::transient("publish").with_source(error).is_unsafe_destination());
        assert!(!Error::transient("publish").with_code(NOISE).is_unsafe_destination());
    }

    #[test]
    fn accepting_one_risk_accepts_no_other() {
        let error = refuse_unsafe(list_findings(), &[TRAY.id.to_owned()]).expect_err("unsafe");
        assert_eq!(error.code(), Some(INK));
        assert!(!error.problem().contains("tray"), "{error}");
        assert!(error.to_string().contains(r#"["printer.tray", "printer.ink"]"#), "{error}");
    }

    #[test]
    fn accepted_risks_and_warnings_are_returned() {
        let accept = [INK.id.to_owned(), TRAY.id.to_owned()];
        assert_eq!(refuse_unsafe(list_findings(), &accept).expect("accepted"), list_findings());
    }

    #[test]
    fn only_a_safety_code_of_the_sink_can_be_accepted() {
        assert!(check_accept(&[INK.id.to_owned()], PRINTER).is_ok());
        for word in ["printer.inc", NOISE.id, "", "*"] {
            let error = check_accept(&[word.to_owned()], PRINTER).expect_err(word);
            assert_eq!(error.key(), Some("accept"));
            assert_eq!(error.remedy(), Some("choose from printer.ink, printer.tray"));
        }
    }
}
