//! Follows the settings that the cluster map overrides.

use std::sync::Arc;

use quorate_config::Tunables;
use quorate_controller::CopyRateLimiter;
use quorate_router::node_context::NodeContext;
use tracing::info;

/// Logs each change and passes the move rates to the limiter, until the node exits.
pub async fn run(node_ctx: Arc<NodeContext>, limiter: Arc<CopyRateLimiter>) {
    let (mut maps, mut known) = (node_ctx.map.watch(), node_ctx.config.tunables(None));
    loop {
        let current = node_ctx.tunables();
        if current != known {
            for new in current.settings.iter().filter(|it| !known.settings.contains(it)) {
                let (setting, value) = (new.key.name(), new.value.as_str());
                info!(setting, value, source = %new.source, "settings: changed");
            }
            let Tunables { move_rate, move_rate_spare, move_rate_busy, .. } = current;
            limiter.set_rates(move_rate.0, move_rate_spare.0, move_rate_busy.0);
            known = current;
        }
        if maps.changed().await.is_err() {
            return;
        }
    }
}
