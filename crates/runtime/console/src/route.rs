//! How the console declares a `Page` to read, and a `Change`: an operator's action such as a pause.
//!
//! Invariant: one declaration produces the HTML at a path, the JSON at `/api/v1` plus that path,
//! and the OpenAPI description.

use anyhow::Result;
use futures_util::future::BoxFuture;
use maud::Markup;

use crate::call::Call;
use crate::params::Param;
use crate::schema::Shape;
use crate::state::Outcome;

/// The prefix of the API's paths.
pub(crate) const API: &str = "/api/v1";

/// The path of the list of members. Each member's console is at `/members/NAME`.
pub(crate) const MEMBERS: &str = "/members";

/// The data of a page.
pub(crate) trait View: ToJson + Send {
    /// Renders the part below the page's title.
    fn render(&self, call: &Call) -> Markup;
}

/// Serialises to JSON through a trait object, which `serde::Serialize` does not allow.
pub(crate) trait ToJson {
    fn to_json(&self) -> String;
}

impl<T: serde::Serialize> ToJson for T {
    fn to_json(&self) -> String {
        serde_json::to_string(self).expect("views have only text keys")
    }
}

/// The result of reading a page's data.
pub(crate) type ViewResult = Result<Box<dyn View>>;

/// A page that a viewer can read with GET.
pub(crate) struct Page {
    /// OpenAPI's `operationId`. Generated clients use it, so it never changes.
    pub(crate) id: &'static str,
    pub(crate) path: &'static str,
    pub(crate) title: &'static str,
    /// One sentence below the title.
    pub(crate) doc: &'static str,
    pub(crate) params: &'static [Param],
    pub(crate) shape: &'static Shape,
    /// Whether reading the page may wait for the database. Only `DATABASE_PERMITS` such requests
    /// run at once.
    pub(crate) needs_database: bool,
    pub(crate) read: for<'a> fn(&'a Call) -> BoxFuture<'a, ViewResult>,
}

/// An action that an operator can request with POST. In the console, GET shows its form.
pub(crate) struct Change {
    /// OpenAPI's `operationId`. Generated clients use it, so it never changes.
    pub(crate) id: &'static str,
    pub(crate) path: &'static str,
    /// The title of the form, and the text of its button.
    pub(crate) title: &'static str,
    /// The text above the form, which says what the action will do.
    pub(crate) doc: &'static str,
    /// The parameters. If they include `dryRun` and `expected`, the form first shows how many dead
    /// letters a dry run has counted.
    pub(crate) params: &'static [Param],
    /// The path of the page that shows the result.
    pub(crate) back: &'static str,
    /// Whether the action deletes something permanently.
    pub(crate) is_final: bool,
    pub(crate) run: for<'a> fn(&'a Call) -> BoxFuture<'a, Result<Outcome>>,
}
