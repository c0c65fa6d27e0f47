//! Appends events inside a transaction of `sqlx`.
//!
//! Invariant: it sends the same statements and parameters as `append.rs`.

use postrider_core::store::{check_append_count, encode_headers};
use postrider_core::{EventId, NewEvent, OnDuplicate, Result};
use sqlx::postgres::{PgArguments, PgConnection};
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Connection as _, Postgres};

use crate::append::{
    APPEND_ONE, CANCEL, CANCEL_ACTION, Columns, IdentifiedEvent, LOCK_KEYS, assign_ids,
    collect_ids, distinct_keys, split_events, to_sql,
};
use crate::error::{append_sqlx_error, from_sqlx_error};
use crate::names::Names;

pub(crate) async fn append_sqlx(
    connection: &mut PgConnection,
    names: &Names,
    events: &[NewEvent],
    on_duplicate: OnDuplicate,
) -> Result<Vec<EventId>> {
    check_append_count(events)?;
    let events = assign_ids(events);
    match &events[..] {
        [] => {}
        [event] if event.event.not_before().is_none() => {
            run(connection, bind_one(names.fill(APPEND_ONE), event, on_duplicate)).await?;
        }
        _ => {
            let parts = split_events(&events);
            if let [part] = parts[..] {
                run(connection, bind_all(names, Columns::from_events(part), on_duplicate)).await?;
                return Ok(collect_ids(&events));
            }
            // Makes the parts atomic: `begin` starts a transaction, or a savepoint if one is open.
            let mut whole = connection.begin().await.map_err(append_sqlx_error)?;
            let lock = sqlx::query(AssertSqlSafe(names.fill(LOCK_KEYS)));
            run(&mut whole, lock.bind(distinct_keys(&events))).await?;
            for part in parts {
                run(&mut whole, bind_all(names, Columns::from_events(part), on_duplicate)).await?;
            }
            whole.commit().await.map_err(append_sqlx_error)?;
        }
    }
    Ok(collect_ids(&events))
}

pub(crate) async fn cancel_sqlx(
    connection: &mut PgConnection,
    names: &Names,
    id: EventId,
) -> Result<bool> {
    let statement = sqlx::query_scalar(AssertSqlSafe(names.fill(CANCEL))).bind(*id.as_uuid());
    statement.fetch_one(connection).await.map_err(|error| from_sqlx_error(CANCEL_ACTION, error))
}

type Statement<'q> = Query<'q, Postgres, PgArguments>;

fn bind_one(
    sql: String,
    IdentifiedEvent { event, given }: &IdentifiedEvent,
    on_duplicate: OnDuplicate,
) -> Statement<'_> {
    sqlx::query(AssertSqlSafe(sql))
        .bind(*event.id().as_uuid())
        .bind(*given)
        .bind(event.key().as_str())
        .bind(event.topic().as_str())
        .bind(event.event_type().as_str())
        .bind(event.content_type().as_str())
        .bind(encode_headers(event.headers()))
        .bind(event.payload().as_ref())
        .bind(to_sql(on_duplicate))
}

fn bind_all<'q>(names: &Names, columns: Columns<'q>, on_duplicate: OnDuplicate) -> Statement<'q> {
    let statement = sqlx::query(AssertSqlSafe(columns.format_sql(names)))
        .bind(columns.ids)
        .bind(columns.given)
        .bind(columns.keys)
        .bind(columns.topics)
        .bind(columns.types)
        .bind(columns.content_types)
        .bind(columns.headers)
        .bind(columns.payloads)
        .bind(to_sql(on_duplicate));
    match columns.times {
        Some(times) => statement.bind(times),
        None => statement,
    }
}

async fn run(connection: &mut PgConnection, statement: Statement<'_>) -> Result<()> {
    statement.execute(connection).await.map_err(append_sqlx_error)?;
    Ok(())
}
