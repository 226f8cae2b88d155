//! `kubectl curve`: this program under the name `kubectl-curve`. It takes its certificate from a
//! Secret and reaches the servers by port forwarding, so Kubernetes RBAC decides what it may do.

mod target;
mod tunnel;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use clap::error::ErrorKind;
use clap::{Args, FromArgMatches, Parser};
use curve_types::ClusterName;

pub use self::target::{NamespaceOf, Target};
use crate::output::shell_word;

/// Commands that start or probe a server, which the plugin's help omits.
const SERVER_COMMANDS: [&str; 7] =
    ["mds", "chunkserver", "metaserver", "agent", "holder", "iscsi", "health"];
const EXAMPLE: &str = "Example:
  kubectl curve status
  kubectl curve top
  kubectl curve volume locate data-postgres-0 -n shop
  kubectl curve dashboard";

static FLAGS: OnceLock<Flags> = OnceLock::new();

#[derive(Args, Default, PartialEq)]
#[command(next_help_heading = "Kubernetes")]
pub struct Flags {
    /// The CurveCluster, if there are several.
    #[arg(long, env = "CURVE_CLUSTER", value_name = "[NAMESPACE/]NAME", global = true)]
    cluster: Option<String>,
    /// Namespace of the CurveCluster; for `top` and `volume locate`, also of the claims.
    #[arg(short, long, global = true)]
    pub namespace: Option<String>,
    /// Context of the kubeconfig.
    #[arg(long, global = true)]
    context: Option<String>,
    /// Defaults to KUBECONFIG, or to ~/.kube/config.
    #[arg(long, value_name = "FILE", global = true)]
    kubeconfig: Option<PathBuf>,
    /// User to impersonate.
    #[arg(long = "as", value_name = "USER", global = true)]
    impersonate: Option<String>,
}

impl Flags {
    /// The start of a shell command that selects `cluster` in the same way.
    pub fn command_for(&self, cluster: &ClusterName) -> String {
        let kubeconfig = self.kubeconfig.as_ref().map(|path| path.display().to_string());
        let flags =
            [("context", &self.context), ("kubeconfig", &kubeconfig), ("as", &self.impersonate)];
        let flags = flags
            .into_iter()
            .filter_map(|(flag, value)| Some(format!(" --{flag} {}", shell_word(value.as_ref()?))));
        format!("kubectl curve --cluster {cluster}{}", String::from_iter(flags))
    }
}

/// `Some` if the cluster is to be found through the kubeconfig.
pub fn flags() -> Option<&'static Flags> {
    FLAGS.get()
}

/// Parses the command line, with the Kubernetes flags if this process is the plugin.
pub fn parse<P: Parser>(arguments: Vec<OsString>) -> P {
    if !arguments.first().is_some_and(|program| Path::new(program).ends_with("kubectl-curve")) {
        return P::parse_from(arguments);
    }
    let mut command =
        Flags::augment_args(P::command()).bin_name("kubectl curve").after_help(EXAMPLE);
    for name in SERVER_COMMANDS {
        command = command.mut_subcommand(name, |server| server.hide(true));
    }
    let matches = command.try_get_matches_from_mut(&arguments).unwrap_or_else(|error| error.exit());
    let flags = Flags::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    // Not CURVE_CONFIG: a forgotten variable must not redirect a command to another cluster.
    let has_config =
        arguments.iter().any(|word| word.to_string_lossy().split('=').next() == Some("--config"));
    if !has_config {
        FLAGS.get_or_init(|| flags);
    } else if flags != (Flags { cluster: std::env::var("CURVE_CLUSTER").ok(), ..Flags::default() })
    {
        command
            .error(ErrorKind::ArgumentConflict, "--config cannot be used with the Kubernetes flags")
            .exit();
    }
    P::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}
