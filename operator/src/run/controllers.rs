//! What each controller watches.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{LocalBoxFuture, ready, select_all};
use futures::{FutureExt, StreamExt, TryStreamExt};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::runtime::controller::{Action, Config, Controller};
use kube::runtime::reflector::{self, ObjectRef};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Resource, ResourceExt};
use serde::de::DeserializeOwned;

use super::{claims, lost_nodes, observe};
use crate::cluster;
use crate::context::Context;
use crate::crd::{
    CurveBackupSchedule, CurveCluster, CurveFileSystem, CurveIscsiTarget, CurveNamespaceRestore,
    CurvePool, CurveRestore, CurveStandby, CurveTenant, CurveWarmup,
};
use crate::kubernetes::labels::AGENT_SELECTOR;
use crate::kubernetes::watched::watcher_config;
use crate::metrics::{Controller as Kind, Resources};
use crate::nodes::agents;
use crate::protection::backup::{
    self, export, import, namespace_restore, restore, schedule, staging, standby,
};
use crate::protection::snapshot_schedule;
use crate::storage::{file_system, iscsi, pool};
use crate::storage::{tenant, warmup};

/// Objects of one kind that are reconciled at a time; a slow one must not hold up the others.
const CONCURRENCY: u16 = 4;
/// Changes to one object within this interval trigger a single reconciliation.
const DEBOUNCE: Duration = Duration::from_millis(500);
/// Wait before a failed reconciliation is tried again.
const RETRY: Duration = Duration::from_secs(5);

trait Object:
    Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static
{
}
impl<K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static>
    Object for K
{
}

/// Returns only if a controller ends.
pub async fn run(context: Arc<Context>) {
    let (client, namespace) = (|| context.client.clone(), &context.settings.namespace);
    let labelled = |labels| watcher_config().labels(labels);
    let clusters = clusters(&context);
    let gateways = of_all::<CurveIscsiTarget>(&context)
        .owns(Api::<Deployment>::all(client()), labelled(iscsi::LABEL_TARGET))
        .owns(Api::<Service>::all(client()), labelled(iscsi::LABEL_TARGET));
    let schedules = of_all::<CurveBackupSchedule>(&context)
        .owns(Api::<CronJob>::all(client()), labelled(backup::LABEL_OWNER));
    let standbys =
        of_all::<CurveStandby>(&context).reconcile_all_on(context.watches.claims.changes());
    let agent_sets = Controller::new(
        Api::<DaemonSet>::namespaced(client(), namespace),
        labelled(AGENT_SELECTOR),
    )
    .reconcile_all_on(context.watches.agents.changes());
    let pools = polled(&context, |it: &CurvePool| it.status.as_ref()?.observed_generation);
    let file_systems =
        polled(&context, |it: &CurveFileSystem| it.status.as_ref()?.observed_generation);
    let tenants = polled(&context, |it: &CurveTenant| it.status.as_ref()?.observed_generation);
    let warmups = polled(&context, |it: &CurveWarmup| it.status.as_ref()?.observed_generation);
    context.metrics.report(Resources {
        clusters: clusters.store(),
        schedules: schedules.store(),
        standbys: standbys.store(),
        agents: agent_sets.store(),
    });
    select_all([
        claims::run(clusters.store(), &context).boxed_local(),
        drive(Kind::Cluster, clusters, &context, cluster::reconcile),
        drive(Kind::Pool, pools, &context, pool::reconcile),
        drive(Kind::FileSystem, file_systems, &context, file_system::reconcile),
        drive(Kind::Tenant, tenants, &context, async |it, context| {
            tenant::reconcile(&it, &context).await
        }),
        drive(Kind::Warmup, warmups, &context, async |it, context| {
            warmup::reconcile(&it, &context).await
        }),
        drive(Kind::IscsiTarget, gateways, &context, async |it, context| {
            iscsi::reconcile(&it, &context).await
        }),
        drive(Kind::BackupSchedule, schedules, &context, async |it, context| {
            schedule::reconcile(&it, &context).await
        }),
        drive(Kind::SnapshotSchedule, of_all(&context), &context, async |it, context| {
            snapshot_schedule::reconcile(&it, &context).await
        }),
        drive(Kind::Restore, populator(&context), &context, async |it, context| {
            restore::reconcile(&it, &context).await
        }),
        drive(
            Kind::NamespaceRestore,
            namespace_restores(&context),
            &context,
            async |it, context| namespace_restore::reconcile(&it, &context).await,
        ),
        drive(Kind::Standby, standbys, &context, async |it, context| {
            standby::reconcile(&it, &context).await
        }),
        drive(Kind::Import, populator(&context), &context, async |it, context| {
            import::reconcile(&it, &context).await
        }),
        drive(Kind::Export, of_all(&context), &context, async |it, context| {
            export::reconcile(&it, &context).await
        }),
        drive(Kind::Agents, agent_sets, &context, async |it, context| {
            agents::reconcile(&it, &context).await
        }),
        context.watches.follow().boxed_local(),
        lost_nodes::run(&context).boxed_local(),
    ])
    .await;
}

fn clusters(context: &Context) -> Controller<CurveCluster> {
    let client = || context.client.clone();
    let ours = || watcher_config().labels("app.kubernetes.io/managed-by=curve-operator");
    of_all(context)
        .owns(Api::<StatefulSet>::all(client()), ours())
        .owns(Api::<Service>::all(client()), ours())
        .owns(Api::<PodDisruptionBudget>::all(client()), ours())
        // A new node may resolve a shortage, and needs its own connection Secret.
        .reconcile_all_on(context.watches.nodes.changes())
        // The existence of a CurvePool decides whether the default pool is created.
        .watches(Api::<CurvePool>::all(client()), watcher_config(), |pool| {
            let cluster = pool::cluster_of(&pool);
            Some(ObjectRef::new(&cluster.name).within(&cluster.namespace))
        })
}

/// Also follows the claims that have an object of this kind as their data source.
fn populator<K: Object>(context: &Context) -> Controller<K> {
    let source_of = |claim: PersistentVolumeClaim| {
        Some(ObjectRef::new(staging::source_of::<K>(&claim)?).within(&claim.namespace()?))
    };
    of_all(context).watches(Api::all(context.client.clone()), watcher_config(), source_of)
}

fn namespace_restores(context: &Context) -> Controller<CurveNamespaceRestore> {
    of_all(context).owns(Api::<CurveRestore>::all(context.client.clone()), watcher_config())
}

/// For objects whose status shows usage or progress, and which are requeued until they are deleted. A
/// change that leaves the generation observed is no trigger, or each status write would cause the next.
fn polled<K: Object>(context: &Context, observed: fn(&K) -> Option<i64>) -> Controller<K> {
    let is_trigger = move |event: &watcher::Event<K>| match event {
        watcher::Event::Apply(object) => observed(object) != object.meta().generation,
        _ => true,
    };
    let (store, writer) = reflector::store();
    let events = watcher(Api::all(context.client.clone()), watcher_config()).reflect(writer);
    let triggers = events.try_filter(move |event| ready(is_trigger(event)));
    Controller::for_stream(triggers.applied_objects(), store)
}

fn of_all<K: Object>(context: &Context) -> Controller<K> {
    Controller::new(Api::all(context.client.clone()), watcher_config())
}

fn drive<K: Object, E, F>(
    kind: Kind,
    controller: Controller<K>,
    context: &Arc<Context>,
    reconcile: impl Fn(Arc<K>, Arc<Context>) -> F + 'static,
) -> LocalBoxFuture<'static, ()>
where
    E: std::error::Error + Send + 'static,
    F: Future<Output = Result<Action, E>> + Send + 'static,
{
    let observed = move |object: Arc<K>, context: Arc<Context>| {
        let name = format!("{}/{}", object.namespace().unwrap_or_default(), object.name_any());
        let work = Box::pin(reconcile(object, context.clone()));
        async move { observe(kind, &name, &context, work).await }
    };
    controller
        .with_config(Config::default().concurrency(CONCURRENCY).debounce(DEBOUNCE))
        .run(observed, |_, _, _| Action::requeue(RETRY), context.clone())
        .for_each(|_| ready(()))
        .boxed_local()
}
