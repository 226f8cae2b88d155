//! A PostgreSQL server under the load of pgbench.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use nix::unistd::{User, chown};

use crate::node::Process;
use crate::wait;

/// Runs PostgreSQL's programs as an unprivileged user, because they refuse to run as root.
pub struct Postgres {
    user: User,
    programs: PathBuf,
    /// Contains the socket and pgbench's logs, which have one line per acknowledged transaction.
    directory: PathBuf,
}

impl Postgres {
    pub fn new(directory: &Path) -> Result<Self> {
        let versions = fs::read_dir("/usr/lib/postgresql").context("is PostgreSQL installed?")?;
        let versions = versions.map(|version| Ok(version?.path())).collect::<Result<Vec<_>>>()?;
        let programs = versions.into_iter().max().context("no version of PostgreSQL")?.join("bin");
        let user = User::from_name("postgres")?.context("there is no user postgres")?;
        let directory = directory.join("socket");
        fs::create_dir(&directory)?;
        chown(&directory, Some(user.uid), Some(user.gid))?;
        Ok(Self { user, programs, directory })
    }

    fn command(&self, program: &str, args: &[&str]) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.args(args).current_dir(&self.directory).env("PGHOST", &self.directory);
        command.env("PGDATABASE", "postgres");
        command.uid(self.user.uid.as_raw()).gid(self.user.gid.as_raw());
        command
    }

    fn run(&self, program: &str, args: &[&str]) -> Result<String> {
        let output = self.command(program, args).output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{program}: {}: {said}", output.status);
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Starts the server and waits until it responds. Leftovers of a killed server may briefly
    /// prevent the start.
    pub fn serve(&self, data: &Path) -> Result<Process> {
        let (data, socket) = (data.to_string_lossy(), self.directory.to_string_lossy());
        let start = || {
            let mut server = self.command("postgres", &["-D", &data, "-k", &socket, "-h", ""]);
            let log = File::options().create(true).append(true).open(self.directory.join("log"))?;
            anyhow::Ok(Process(server.stdout(Stdio::null()).stderr(log).spawn()?))
        };
        let mut server = start()?;
        wait::until("PostgreSQL to answer", || {
            if !matches!(server.0.try_wait(), Ok(None)) {
                server = start().map_err(|error| error.to_string())?;
            }
            self.run("pg_isready", &[]).map_err(|error| error.to_string())
        })?;
        Ok(server)
    }

    /// Creates a database cluster in the new directory `data`, serves it, and loads it with pgbench
    /// until it has committed some transactions. Returns the server and pgbench.
    pub fn start_under_load(&self, data: &Path, transactions: usize) -> Result<(Process, Process)> {
        fs::create_dir(data)?;
        chown(data, Some(self.user.uid), Some(self.user.gid))?;
        self.run("initdb", &["--auth=trust", "-D", &data.to_string_lossy()])?;
        let server = self.serve(data)?;
        self.run("pgbench", &["--initialize", "--quiet"])?;
        // Without `-n`, pgbench would first truncate `pgbench_history`.
        let mut load = self.command("pgbench", &["-n", "--client=4", "--time=600", "--log"]);
        let load = Process(load.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
        wait::until("transactions", || match self.committed() {
            Ok(count) if count >= transactions => Ok(()),
            other => Err(format!("{other:?}")),
        })?;
        Ok((server, load))
    }

    /// The transactions of pgbench that the database has.
    pub fn committed(&self) -> Result<usize> {
        Ok(self.run("psql", &["-Atc", "select count(*) from pgbench_history"])?.trim().parse()?)
    }

    /// Fails if a transaction of pgbench is applied only in part.
    pub fn check_balances(&self) -> Result<()> {
        let balances = "select sum(abalance) = (select sum(bbalance) from pgbench_branches)
            and sum(abalance) = (select sum(delta) from pgbench_history) from pgbench_accounts";
        ensure!(self.run("psql", &["-Atc", balances])? == "t\n", "the balances differ");
        Ok(())
    }

    pub fn acknowledged(&self) -> Result<usize> {
        let mut lines = 0;
        for entry in fs::read_dir(&self.directory)? {
            let path = entry?.path();
            if path
                .file_name()
                .is_some_and(|name| name.to_string_lossy().starts_with("pgbench_log"))
            {
                lines += fs::read_to_string(path)?.lines().count();
            }
        }
        Ok(lines)
    }
}
