//! Requests that this program itself sends to Microsoft's emulator.
//!
//! Invariant: these requests get no injected faults and are not counted.

use azure_core::http::headers::HeaderName;
use azure_core::http::{Method, Request};
use azure_data_cosmos_driver::error::CosmosError;
pub(crate) use azure_data_cosmos_driver::in_memory_emulator::InMemoryEmulatorHttpClient as Emulator;
use url::Url;

pub(crate) const ETAG: HeaderName = HeaderName::from_static("etag");

/// The address of the region that takes writes.
pub(crate) fn write_region(emulator: &Emulator) -> Url {
    let store = emulator.store();
    let writes = store.config().write_region_name();
    let regions = store.config().active_regions();
    let region = regions.iter().find(|region| region.name() == writes);
    region.expect("one region always takes writes").gateway_url().clone()
}

/// Asks the emulator directly, at the region that takes writes.
pub(crate) async fn ask(
    emulator: &Emulator,
    method: Method,
    path: &str,
    content: Option<&serde_json::Value>,
) -> Result<(u16, serde_json::Value), CosmosError> {
    let mut url = write_region(emulator);
    url.set_path(path);
    let mut request = Request::new(url, method);
    if let Some(content) = content {
        request.set_body(content.to_string());
    }
    let answer = emulator.execute_request(&request).await?;
    let status = u16::from(answer.status());
    let content = answer.try_into_raw_response().await.ok();
    let content = content.and_then(|raw| serde_json::from_slice(raw.body().as_ref()).ok());
    Ok((status, content.unwrap_or_default()))
}

/// A page of changes, asked for directly: the etag after it and its documents, if it has any.
pub(crate) async fn changes(
    emulator: &Emulator,
    path: &str,
    headers: &[(&'static str, String)],
) -> Result<Option<(String, Vec<serde_json::Value>)>, String> {
    let mut url = write_region(emulator);
    url.set_path(path);
    let mut request = Request::new(url, Method::Get);
    request.headers_mut().insert("a-im", "Incremental feed");
    for (name, value) in headers {
        request.headers_mut().insert(*name, value.clone());
    }
    let answer = emulator.execute_request(&request).await;
    let answer = answer.map_err(|error| error.to_string())?;
    let status = u16::from(answer.status());
    let answer = answer.try_into_raw_response().await.map_err(|error| error.to_string())?;
    let etag = answer.headers().get_optional_str(&ETAG).unwrap_or_default().to_owned();
    match status {
        304 => Ok(None),
        200 => {
            let content = serde_json::from_slice(answer.body().as_ref());
            let mut content: serde_json::Value = content.map_err(|error| error.to_string())?;
            match content["Documents"].take() {
                serde_json::Value::Array(documents) => Ok(Some((etag, documents))),
                _ => Err("a page has no documents".to_owned()),
            }
        }
        _ => Err(format!("changes were refused by {status}")),
    }
}
