//! The release controller, with instances of the process runtime.

use std::time::Duration;

use maelstrom_admin::api::{ErrorCode, ProjectSpec, ReleaseQuery, ReleaseState, ReleaseView};
use maelstrom_admin::client::ClientError;
use maelstrom_deploy::release::{MIN_READY_TIME, Stage};
use serde_json::{Value, json};

use super::{TestNode, assert_elapsed, run_paused, until};

fn worker(version: &str) -> Value {
    json!({"command": ["sleep", "600"], "kind": "worker", "env": {"VERSION": version}})
}

impl TestNode {
    /// Begins a release of a project with one component.
    async fn deploy(&self, definition: Value, commit: Option<String>) {
        let spec = json!({"components": {"shop-app": {"definition": definition}}});
        let spec: ProjectSpec = serde_json::from_value(spec).unwrap();
        let query = ReleaseQuery {
            commit,
            ..ReleaseQuery::default()
        };
        self.client
            .release("shop", Some(&spec), &query)
            .await
            .unwrap();
    }

    async fn roll_back(&self, to: Option<u32>) -> Result<ReleaseState, ErrorCode> {
        let query = ReleaseQuery {
            to,
            ..ReleaseQuery::default()
        };
        match self.client.release("shop", None, &query).await {
            Ok(_) => Ok(self.await_release().await.state.known().unwrap()),
            Err(ClientError::Api(error)) => Err(error.code.known().unwrap()),
            Err(error) => panic!("{error}"),
        }
    }

    /// Waits until the latest release has ended.
    async fn await_release(&self) -> ReleaseView {
        let catalog = &self.context.catalog;
        until(|| (catalog.read().projects.open().count() == 0).then_some(())).await;
        self.client.releases("shop").await.unwrap().items.remove(0)
    }

    /// Runs a release to its end, and also returns how long it took to succeed or fail. That excludes
    /// the rollback, for which processes have to exit in real time.
    async fn timed_release(&self, definition: Value) -> (ReleaseView, Duration) {
        let start = self.context.clock.mono();
        self.deploy(definition, None).await;
        let elapsed = until(|| {
            let definitions = self.context.catalog.read();
            let mut open = definitions.projects.open();
            let is_decided = open.all(|(_, project)| project.release.stage != Stage::Rolling);
            is_decided.then(|| self.context.clock.mono().since(start))
        })
        .await;
        (self.await_release().await, elapsed)
    }

    async fn version(&self) -> Value {
        let component = self.client.component("shop-app").await.unwrap();
        component.definition["env"]["VERSION"].clone()
    }
}

#[test]
fn a_release_is_done_only_after_the_minimum_ready_time() {
    run_paused(None, async |node| {
        // Without an instance to start, the release waits for nothing else.
        let mut idle = worker("1");
        idle["instances"] = json!({"min": 0});
        let (release, elapsed) = node.timed_release(idle).await;
        assert_eq!(release.state, ReleaseState::Done, "{release:?}");
        assert_elapsed(elapsed, MIN_READY_TIME);
    });
}

#[test]
fn a_release_that_never_becomes_ready_is_rolled_back_at_its_deadline() {
    run_paused(None, async |node| {
        let mut idle = worker("1");
        idle["instances"] = json!({"min": 0});
        node.timed_release(idle).await;

        // The health check matters only if another test happens to listen on the unused port.
        let never_listens = json!({
            "command": ["sleep", "600"], "kind": "service", "instances": {"min": 1},
            "health": {"command": ["false"]},
            "start_timeout": "10m", "rollout": {"deadline": "2m"},
        });
        let (release, elapsed) = node.timed_release(never_listens).await;
        assert_eq!(release.state, ReleaseState::Failed);
        let problem = release.problem.unwrap();
        assert!(problem.contains(" 2m"), "{problem}");
        assert_elapsed(elapsed, Duration::from_mins(2));
        assert_eq!(node.version().await, "1");
    });
}

#[test]
fn the_history_lists_releases_and_each_undo_goes_further_back() {
    run_paused(None, async |node| {
        for version in ["1", "2", "3"] {
            node.deploy(worker(version), Some(format!("c0ffee{version}")))
                .await;
            let release = node.await_release().await;
            assert_eq!(release.state, ReleaseState::Done, "{release:?}");
        }
        for (to, result, version) in [
            (None, Ok(ReleaseState::Done), "2"),
            (None, Ok(ReleaseState::Done), "1"),
            (None, Err(ErrorCode::NotFound), "1"),
            (Some(9), Err(ErrorCode::NotFound), "1"),
            (Some(3), Ok(ReleaseState::Done), "3"),
        ] {
            assert_eq!(node.roll_back(to).await, result);
            assert_eq!(node.version().await, version);
        }

        let history = node.client.releases("shop").await.unwrap().items;
        let commits: Vec<_> = history.iter().map(|it| it.commit.clone()).collect();
        assert_eq!(
            commits,
            [3, 1, 2, 3, 2, 1].map(|n| Some(format!("c0ffee{n}")))
        );
        let newest = &history[0];
        assert_eq!((newest.number, newest.undo_to), (6, Some(3)));
        assert!(newest.current && newest.author.is_some(), "{newest:?}");
    });
}
