//! Authorization of requests that reach an instance: exec, invoke and port forwarding.

use super::Caller;
use crate::admin::api::{ApiError, Role};
use crate::base::id::ComponentName;
use crate::daemon::api::ApiContext;
use crate::model::Component;
use crate::model::component::Kind;
use crate::proxy::AllowedRevisions;
use crate::registry::rows::authors::Input;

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

    /// Like [`Self::authorize_run`]. A command in a function can also use the Invoke API with the
    /// permissions of the function's author, so these must not exceed the caller's.
    pub(in crate::daemon::api) fn authorize_exec(
        &self,
        component: &Component,
    ) -> Result<AllowedRevisions, ApiError> {
        let (caller, name) = (Caller::current()?, &component.name);
        let revisions = self.authorize_run(name)?;
        if revisions.is_any() || component.kind != Kind::Function {
            return Ok(revisions);
        }
        let definitions = self.catalog.read();
        let author = definitions.authors.of(&Input::Definition(name.clone()));
        if author.is_some_and(|author| caller.has_all() || author.only == caller.patterns()) {
            return Ok(revisions);
        }
        let action = format!(
            "exec into function {name}, which was deployed by an admin or by a token with a different scope"
        );
        Err(caller
            .deny(&action)
            .hint("redeploy the function with this token first"))
    }
}
