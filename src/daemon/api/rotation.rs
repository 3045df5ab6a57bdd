//! The secret of the cluster: its rotation, which `keyring` decides, and the machines that ask for it with a join token.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;

use super::{Answer, ApiContext, Context};
use crate::admin::api::{ApiError, Code, RotationSpec, RotationView, rfc3339};
use crate::admin::server::{Document, Json, Query};
use crate::base::disk::on_disk;
use crate::daemon::cluster::{identity, join_token};
use crate::model::event_kind::EventKind;
use crate::observe::events::Subject;
use crate::pki::keyring::{GRACE, Keyring};
use crate::registry::edit::EditError;
use crate::registry::rows::alerts::AlertRows;
use crate::registry::rows::settings::SettingRows;
use crate::registry::rows::{Rows as _, certificates, keyring, used_tickets};
use crate::transport::join::{JoinRequest, OUTDATED};
use crate::transport::token::Secret;

/// How often a node checks whether a rotation is complete.
const CHECK: Duration = Duration::from_millis(500);

/// Even nodes that are there need a moment to get the new secret. A certificate of a node is valid for 30 days.
const GRACES: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(5)..=Duration::from_hours(30 * 24);

/// Shows how far the last rotation is.
#[utoipa::path(get, path = "/v1/rotation", responses((status = 200, body = RotationView)))]
pub(super) async fn get_rotation(State(context): Context, _: Query<()>) -> Answer<RotationView> {
    context.rotation().await
}

/// Gives the cluster a new secret. The earlier one ends when all nodes have the new one, or after the grace time.
#[utoipa::path(post, path = "/v1/rotation", request_body = RotationSpec, responses((status = 200, body = RotationView)))]
pub(super) async fn rotate(
    State(context): Context,
    _: Query<()>,
    document: Document,
) -> Answer<RotationView> {
    let RotationSpec { grace_ms } = document.read()?;
    let grace = grace_ms.map_or(GRACE, Duration::from_millis);
    if !GRACES.contains(&grace) {
        return Err(ApiError::invalid("the grace time must be 5s to 30d"));
    }
    let nodes = context.nodes().await?;
    if let Some(old) = nodes
        .iter()
        .find(|node| node.answered && node.secret.is_none())
    {
        let message = format!(
            "node {} has a version that cannot change its secret",
            old.name
        );
        return Err(ApiError::new(Code::Conflict, message).hint("upgrade it first"));
    }
    let secret =
        Secret::generate().map_err(|error| ApiError::new(Code::Internal, error.to_string()))?;
    context
        .edit(keyring::rotate(Arc::clone(&context.catalog), secret, grace))
        .await?;
    context.rotation().await
}

/// Gives the transport each new keyring, and completes rotations. Never returns.
pub(super) async fn follow(context: Arc<ApiContext>) {
    let mut changes = context.catalog.cluster_key.keyring.subscribe();
    let mut oldest = changes.borrow().live()[0].secret;
    changes.mark_changed();
    loop {
        let is_open = changes.borrow().deadline().is_some();
        tokio::select! {
            biased;
            Ok(()) = changes.changed() => {
                let keyring = changes.borrow_and_update().clone();
                let before = std::mem::replace(&mut oldest, keyring.live()[0].secret);
                context.use_keyring(&keyring, before != oldest);
            }
            () = tokio::time::sleep(CHECK), if is_open => context.complete_rotation().await,
        }
    }
}

/// Answers the machines that show a join token. Never returns.
pub(super) async fn admit(context: Arc<ApiContext>) {
    while let Some(JoinRequest {
        ticket,
        from,
        reply,
    }) = context.cluster.transport.accept_join().await
    {
        let secret =
            Secret::from_bytes(context.catalog.cluster_key.keyring.borrow().newest().secret);
        let answer = if ticket.is_signed(&secret) {
            context
                .try_edit(used_tickets::redeem(ticket))
                .await
                .map(|_| secret)
        } else {
            Err(EditError::Refused(OUTDATED.to_owned()))
        };
        let answer = match answer {
            Ok(secret) => {
                let text = format!(
                    "the machine at {} has got the secret for a join token",
                    from.ip()
                );
                context.event_log.note(
                    EventKind::Action,
                    Subject::Node(context.name.to_string()),
                    None,
                    &text,
                );
                Ok(secret)
            }
            Err(EditError::Refused(why)) => Err(why),
            // The machine asks again, perhaps another node.
            Err(_) => continue,
        };
        let _ = reply.send(answer);
    }
}

impl ApiContext {
    fn use_keyring(&self, keyring: &Keyring, has_ended_one: bool) {
        let trust = identity::trust(self.catalog.cluster_key.cluster, keyring, self.node);
        if let Err(error) = trust.and_then(|trust| self.cluster.transport.set_trust(trust)) {
            tracing::error!(%error, "cannot use the new secret of the cluster");
        }
        if has_ended_one {
            // A member has the new secret. Whoever else is connected has shown only one that has ended.
            let members = self.cluster.members.load();
            self.cluster.transport.close_others(|node| {
                members
                    .all
                    .iter()
                    .any(|one| one.peer.node == node && one.state.is_live())
            });
        }
        let (data_dir, catalog) = (self.data_dir.clone(), Arc::clone(&self.catalog));
        let write = move || {
            let newest =
                || Secret::from_bytes(catalog.cluster_key.keyring.borrow().newest().secret);
            if let Err(error) = join_token::replace_secret(&data_dir, newest) {
                tracing::warn!(%error, "cannot write the file that `maelstromd token` reads");
            }
        };
        crate::base::telemetry::spawn("token file", on_disk(write));
    }

    async fn complete_rotation(&self) {
        let members = self.cluster.members.load_full();
        let is_live = |node| {
            members
                .all
                .iter()
                .any(|one| one.peer.node == node && one.state.is_live())
        };
        let listed = members.all.iter().map(|member| member.peer.node);
        let mut all = listed.chain(members.known.others.iter().copied());
        // While one is away, which may last for a day, the answers of the others change nothing.
        let holders = if all.all(|node| node == self.node || is_live(node)) {
            self.nodes()
                .await
                .ok()
                .map(|nodes| nodes.into_iter().map(|node| node.secret).collect())
        } else {
            None
        };
        let edit = keyring::complete(
            Arc::clone(&self.catalog),
            holders.unwrap_or_else(|| vec![None]),
        );
        if let Err(error) = self.try_edit(edit).await {
            tracing::debug!(%error, "cannot end the earlier secret yet");
        }
    }

    async fn rotation(&self) -> Answer<RotationView> {
        let nodes = self.nodes().await?;
        let (key, definitions) = (&self.catalog.cluster_key, self.catalog.read());
        let keyring = key.keyring.borrow().clone();
        let waiting = nodes
            .into_iter()
            .filter(|node| node.secret != Some(keyring.newest().id()));
        let settings = definitions.settings.iter().filter(|(name, setting)| {
            let both = SettingRows::key(&name.row_name()).ok().zip(setting.row());
            both.is_some_and(|(place, row)| key.is_exposed(&place, row))
        });
        let own = definitions
            .certificates
            .0
            .iter()
            .filter(|(name, one)| one.is_own() && certificates::is_exposed(key, name, one));
        let alerts = definitions.alerts.0.iter().filter(|(name, one)| {
            AlertRows::key(name).is_ok_and(|place| key.is_exposed(&place, &one.value))
        });
        let logins = definitions
            .components()
            .filter(|one| self.catalog.is_login_exposed(&one.value));
        let exposed = (settings.map(|(name, _)| name.to_string()))
            .chain(own.map(|(name, _)| format!("the key of certificate {name}")))
            .chain(alerts.map(|(name, _)| format!("the URL of alert {name}")))
            .chain(
                logins.map(|one| format!("the registry password of component {}", one.value.name)),
            );
        Ok(Json(RotationView {
            number: keyring.newest().number,
            deadline: keyring.deadline().map(rfc3339),
            waiting_for: waiting.map(|node| node.name).collect(),
            exposed: exposed.collect(),
        }))
    }
}
