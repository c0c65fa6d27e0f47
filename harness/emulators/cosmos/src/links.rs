//! Translates a link by resource ids, such as a container's `_self`, to one by names.
//!
//! The .NET client lists a container's ranges by such a link. The emulator knows only names.

use azure_core::http::{Method, Request};

use crate::direct::{self, Emulator};
use crate::request::segments;

/// Whether the path has resource ids. A database's id is four bytes in base64.
pub(crate) fn is_by_ids(request: &Request) -> bool {
    let path = segments(request.url().path());
    matches!(&path[..], [dbs, id, ..] if dbs == "dbs" && id.len() == 8 && id.ends_with("=="))
}

/// The request with the names of its database and container. An unknown id gives none, and the
/// emulator then answers 404.
pub(crate) async fn by_names(emulator: &Emulator, request: &Request) -> Option<Request> {
    if !is_by_ids(request) {
        return None;
    }
    let mut path = segments(request.url().path());
    for (at, list) in [(1, "Databases"), (3, "DocumentCollections")] {
        let Some(id) = path.get(at) else { break };
        let (_, all) =
            direct::ask(emulator, Method::Get, &path[..at].join("/"), None).await.ok()?;
        let found = all[list].as_array()?.iter().find(|one| one["_rid"] == *id)?;
        path[at] = found["id"].as_str()?.to_owned();
    }
    let mut request = request.clone();
    request.url_mut().path_segments_mut().ok()?.clear().extend(path);
    Some(request)
}
