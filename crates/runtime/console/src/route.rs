//! How a page and a change are declared.
//!
//! What lives here: the two kinds of route. What does not: their lists (`pages/`, `changes.rs`).
//! Invariant: one declaration gives the HTML at `PATH`, the JSON at `/api/v1PATH`, and its OpenAPI.

use anyhow::Result;
use futures_util::future::BoxFuture;
use maud::Markup;

use crate::call::Call;
use crate::params::Param;
use crate::schema::Shape;
use crate::state::Outcome;

/// The prefix of the API's paths.
pub(crate) const API: &str = "/api/v1";

/// The list of members. The console of each is below it.
pub(crate) const MEMBERS: &str = "/members";

/// The data of a page.
pub(crate) trait View: ToJson + Send {
    /// Renders the part below the page's title.
    fn render(&self, call: &Call) -> Markup;
}

/// Serialisation for trait objects.
pub(crate) trait ToJson {
    fn to_json(&self) -> String;
}

impl<T: serde::Serialize> ToJson for T {
    fn to_json(&self) -> String {
        serde_json::to_string(self).expect("views have only text keys")
    }
}

/// What reading a page gives.
pub(crate) type ViewResult = Result<Box<dyn View>>;

/// Something that a viewer can read with GET.
pub(crate) struct Page {
    /// OpenAPI's `operationId`. Generated clients use it, so it never changes.
    pub(crate) id: &'static str,
    pub(crate) path: &'static str,
    pub(crate) title: &'static str,
    /// One sentence below the title.
    pub(crate) doc: &'static str,
    pub(crate) params: &'static [Param],
    pub(crate) shape: &'static Shape,
    /// Whether it may wait for the database. If not, it needs no permit.
    pub(crate) needs_database: bool,
    pub(crate) read: for<'a> fn(&'a Call) -> BoxFuture<'a, ViewResult>,
}

/// Something that an operator can do with POST. In the console, GET shows its form.
pub(crate) struct Change {
    /// OpenAPI's `operationId`. Generated clients use it, so it never changes.
    pub(crate) id: &'static str,
    pub(crate) path: &'static str,
    /// The title of the form, and the text of its button.
    pub(crate) title: &'static str,
    /// What will happen.
    pub(crate) doc: &'static str,
    /// With `dryRun` and `expected` among them, the form shows a count first.
    pub(crate) params: &'static [Param],
    /// The page that shows the result.
    pub(crate) back: &'static str,
    /// Whether it deletes something permanently.
    pub(crate) is_final: bool,
    pub(crate) run: for<'a> fn(&'a Call) -> BoxFuture<'a, Result<Outcome>>,
}
