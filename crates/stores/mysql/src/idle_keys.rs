//! Deletes a key's rows in `postrider_keys`, once retention has deleted the key's last event.
//!
//! A key has two rows: its lock row, and a spacer row that keeps gap locks away from other keys
//! (see `schema/append/lock_key.sql`).
//!
//! Invariant: the deletion waits for no writer, and locks a key only for a transaction of a few
//! statements.

use postrider_core::Result;
use postrider_core::ulid::Ulid;

use crate::connections::Session;
use crate::row::{Row, join_list, values};
use crate::store::MySqlStore;

/// The most keys that one transaction deletes.
const CHUNK: usize = 500;
/// The length of a spacer row's hash in hexadecimal digits: the first seven bytes of its key's
/// hash.
const SPACER_DIGITS: usize = 14;

#[derive(PartialEq)]
pub(crate) struct IdleKey {
    /// The key's hash in `postrider_keys`, in hexadecimal.
    hash: String,
    used_ms: i64,
}

/// Returns the keys whose last event lies in a range of positions.
pub(crate) async fn list(
    session: &mut Session<'_>,
    after: Ulid,
    last: Ulid,
) -> Result<Vec<IdleKey>> {
    let version = session.query_one("SELECT version FROM postrider_state", Vec::new()).await?;
    if version.read_signed(0)? < 2 {
        return Ok(Vec::new());
    }
    let sql = "SELECT DISTINCT HEX(k.hash), k.used_ms FROM postrider_feed f FORCE INDEX (PRIMARY)
        STRAIGHT_JOIN postrider_keys k ON k.hash = UNHEX(SUBSTRING(SHA2(f.`key`, 256), 5, 16))
        WHERE f.position > ? AND f.position <= ? AND k.used_ms <= f.appended_ms";
    session.query(sql, values![after.to_bytes(), last.to_bytes()]).await?.iter().map(read).collect()
}

fn read(row: &Row) -> Result<IdleKey> {
    Ok(IdleKey { hash: row.read_text(0)?.to_owned(), used_ms: row.read_signed(1)? })
}

/// Deletes the keys' rows. Skips each key that a writer has locked, or has used since `list`
/// returned it.
pub(crate) async fn delete(store: &MySqlStore, keys: &[IdleKey]) -> Result<()> {
    for keys in keys.chunks(CHUNK) {
        let mut session = store.begin("delete the locks of idle keys").await?;
        let hashes = join_list(keys.iter().map(|key| format!("x'{}'", key.hash)));
        let sql = format!(
            "SELECT HEX(hash), used_ms FROM postrider_keys FORCE INDEX (PRIMARY)
            WHERE hash IN ({hashes}) FOR UPDATE SKIP LOCKED"
        );
        let locked = session.run(&sql).await?.iter().map(read).collect::<Result<Vec<_>>>()?;
        let idle = keys.iter().filter(|key| locked.contains(key));
        let rows = idle.flat_map(|key| [Some(&key.hash[..]), key.hash.get(..SPACER_DIGITS)]);
        let idle = format!("[{}]", join_list(rows.flatten().map(|hash| format!("{hash:?}"))));
        let sql = "DELETE k
            FROM JSON_TABLE(?, '$[*]' COLUMNS (hash CHAR(16) CHARSET ascii PATH '$')) j
            STRAIGHT_JOIN postrider_keys k FORCE INDEX (PRIMARY) ON k.hash = UNHEX(j.hash)";
        session.execute(sql, values![idle]).await?;
        session.commit().await?;
    }
    Ok(())
}
