//! Authorization of requests that reach an instance: exec, invoke and port forwarding.

use super::Caller;
use crate::admin::api::{ApiError, Role};
use crate::daemon::api::ApiContext;
use crate::model::Component;
use crate::proxy::AllowedRevisions;

impl ApiContext {
    /// Returns the revisions of a component that the caller may reach. The middleware's check is
    /// not enough, because the client decides how long after it the request body arrives.
    pub(in crate::daemon::api) fn authorize_run(
        &self,
        component: &Component,
    ) -> Result<AllowedRevisions, ApiError> {
        let (caller, name) = (Caller::current()?, &component.name);
        if caller.role() == Role::Admin {
            return Ok(AllowedRevisions::Any);
        }
        self.may_use(&caller, name)?;
        let has_users = self
            .view
            .status()
            .nodes
            .values()
            .all(|node| !node.shares_user);
        let is_allowed = |revision: &Component| revision.privilege(has_users).is_none();
        let definitions = self.catalog.read();
        let current = is_allowed(component).then(|| definitions.fingerprint(component));
        // Instances of earlier revisions keep serving during a rollout.
        let history = definitions.revisions(name);
        let earlier = history
            .iter()
            .flat_map(|history| history.iter())
            .filter_map(|revision| {
                let definition = Component::parse_stored(name, revision.doc.as_ref()?, &[]).ok()?;
                is_allowed(&definition).then(|| revision.fingerprint.clone())
            });
        Ok(AllowedRevisions::Only(earlier.chain(current).collect()))
    }
}
