//! The pools of r2d2, for any blocking driver.

use std::ops::DerefMut;

use crate::BoxError;
use crate::adapter::Pool;

impl<M: r2d2::ManageConnection> Pool for r2d2::Pool<M> {
    type Connection = M::Connection;

    fn check_out(&self) -> Result<impl DerefMut<Target = M::Connection>, BoxError> {
        Ok(self.get()?)
    }

    fn find_pool_size(&self) -> Option<usize> {
        self.max_size().try_into().ok()
    }
}
