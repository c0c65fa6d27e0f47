//! Writes and removes the inbox's ids and marks, through any driver.

use postrider_core::store::marks::{InboxRows, MARK_ID, Mark, RowChange};

use crate::EventId;
use crate::adapter::Value::Text;
use crate::session::Session;
use crate::statements::{ADD_MARK, DISABLE_SEQ_SCAN, FIRST_TIME, REMOVE_MARK, REMOVE_MARK_AT};

impl InboxRows for Session<'_> {
    fn add_id<'a>(&'a mut self, consumer: &'a str, id: EventId) -> RowChange<'a> {
        let id = self.encode_id(id);
        Box::pin(async move { self.change(&FIRST_TIME, &[Text(consumer), id.as_value()]).await })
    }

    fn add_mark<'a>(&'a mut self, mark: &'a mut Mark) -> RowChange<'a> {
        let id = self.encode_id(MARK_ID);
        Box::pin(async move {
            let result = self.run(&ADD_MARK, &[Text(&mark.name), id.as_value()]).await?;
            mark.ctid = result.starts_with('(').then(|| result.clone());
            Ok(result == "true" || mark.ctid.is_some())
        })
    }

    fn remove_mark<'a>(&'a mut self, mark: &'a Mark) -> RowChange<'a> {
        Box::pin(async move {
            let Some(ctid) = &mark.ctid else {
                return self.change(&REMOVE_MARK, &[Text(&mark.name)]).await;
            };
            let setting = self.run(&DISABLE_SEQ_SCAN, &[]).await?;
            self.change(&REMOVE_MARK_AT, &[Text(ctid), Text(&mark.name), Text(&setting)]).await
        })
    }
}
