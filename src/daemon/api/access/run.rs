//! Authorization of requests that reach an instance: exec, invoke and port forwarding.

use super::Caller;
use crate::admin::api::{ApiError, Role};
use crate::base::id::ComponentName;
use crate::daemon::api::ApiContext;
use crate::proxy::AllowedRevisions;

impl ApiContext {
    /// Returns the revisions of a component that the caller may reach. The middleware's check is
    /// not enough, because the client decides how long after it the request body arrives.
    pub(in crate::daemon::api) fn authorize_run(
        &self,
        name: &ComponentName,
    ) -> Result<AllowedRevisions, ApiError> {
        let caller = Caller::current()?;
        if caller.role() == Role::Admin {
            return Ok(AllowedRevisions::Any);
        }
        self.may_use(&caller, name)?;
        Ok(self.token(&caller).revisions())
    }
}
