//! The RPC of the lock that serializes deploys with a migration.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Rpc, RpcResult};
use crate::base::id::ComponentName;
use crate::daemon::agent::Services;
use crate::deploy::Deploy;

/// Acquires, renews or releases the lock. Returns the deploy that is ahead in the queue.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DeployCall {
    pub(crate) component: ComponentName,
    pub(crate) deploy: Deploy,
    pub(crate) has_ended: bool,
}

impl Rpc for DeployCall {
    const METHOD: &'static str = "deploy_call";
    type Response = Option<Deploy>;
    type State = Services;

    async fn handle(self, services: Arc<Services>) -> RpcResult<Self> {
        let mut turns = services.turns.lock();
        if self.has_ended {
            turns.end(&self.component, &self.deploy.id);
            return Ok(None);
        }
        Ok(turns.ask(&self.component, &self.deploy, services.clock.mono()))
    }
}
