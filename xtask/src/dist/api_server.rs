//! A real Kubernetes API server with its etcd, on loopback. It has no nodes, so no pod runs.
//!
//! Invariant: its clients get a kubeconfig of their own, so they never reach the user's cluster.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use postrider_servers::reserve_port;
use serde_json::{Value, json};

use super::stage::{Stage, read, write};
use crate::workspace::read_output;

/// A start takes seconds on a quiet machine.
const PATIENCE: Duration = Duration::from_secs(180);

/// Both servers end with this value.
pub(super) struct ApiServer<'a> {
    stage: &'a Stage<'a>,
    folder: PathBuf,
    processes: Vec<(&'static str, Child)>,
}

impl<'a> ApiServer<'a> {
    /// Returns once it is ready.
    pub(super) fn start(stage: &'a Stage<'a>) -> Result<Self> {
        let folder = stage.make_folder("kubernetes")?;
        postrider_servers::certificate::make(&folder, &folder.join("authority.crt"))?;
        let [client, peer, port] = [reserve_port()?, reserve_port()?, reserve_port()?];
        let token = read_output(stage.command("openssl").args(["rand", "-hex", "16"]))?;
        let token = token.trim();
        write(&folder.join("tokens.csv"), format!("{token},admin,1,system:masters\n"))?;
        let url = format!("https://127.0.0.1:{port}");
        let cluster = json!({"server": url, "certificate-authority": "authority.crt"});
        let kubeconfig = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        });
        write(&folder.join("kubeconfig"), kubeconfig.to_string())?;
        let mut server = Self { stage, folder, processes: Vec::new() };
        let [client, peer] = [client, peer].map(|port| format!("http://127.0.0.1:{port}"));
        let flags = format!(
            "--data-dir=etcd --listen-client-urls={client} --advertise-client-urls={client} \
             --listen-peer-urls={peer} --initial-advertise-peer-urls={peer} \
             --initial-cluster=default={peer}"
        );
        server.spawn("etcd", &flags)?;
        let flags = format!(
            "--etcd-servers={client} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 \
             --secure-port={port} --endpoint-reconciler-type=none --tls-cert-file=server.crt \
             --tls-private-key-file=server.key --token-auth-file=tokens.csv \
             --authorization-mode=RBAC --service-account-key-file=server.crt \
             --service-account-signing-key-file=server.key --service-account-issuer={url} \
             --service-cluster-ip-range=10.0.0.0/24"
        );
        server.spawn("kube-apiserver", &flags)?;
        server.wait_until_ready()?;
        Ok(server)
    }

    fn spawn(&mut self, program: &'static str, flags: &str) -> Result<()> {
        let log = File::create(self.folder.join(format!("{program}.log")))?;
        let mut command = self.command("setpriv");
        command.args(["--pdeathsig", "KILL", "--", program]).args(flags.split(' '));
        command.current_dir(&self.folder).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let child = command.spawn().with_context(|| format!("start {program}"))?;
        self.processes.push((program, child));
        Ok(())
    }

    fn wait_until_ready(&mut self) -> Result<()> {
        let begun = Instant::now();
        while let Err(error) =
            self.kubectl("get --raw=/readyz").and_then(|_| self.get("namespace/default"))
        {
            for (program, child) in &mut self.processes {
                let log = self.folder.join(format!("{program}.log"));
                ensure!(child.try_wait()?.is_none(), "{program} has ended:\n{}", read(&log)?);
            }
            ensure!(begun.elapsed() < PATIENCE, "the API server is not ready: {error:#}");
            std::thread::sleep(Duration::from_secs(1));
        }
        Ok(())
    }

    /// Returns a command that knows only this cluster.
    pub(super) fn command(&self, program: &str) -> Command {
        let mut command = self.stage.command(program);
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if ["HELM_", "KUBE", "ETCD_"].iter().any(|prefix| text.starts_with(prefix)) {
                command.env_remove(&name);
            }
        }
        command.env("KUBECONFIG", self.folder.join("kubeconfig")).env("HOME", &self.folder);
        command
    }

    /// Runs kubectl with these arguments, which spaces separate.
    pub(super) fn kubectl(&self, arguments: &str) -> Result<String> {
        read_output(self.command("kubectl").arg("--request-timeout=60s").args(arguments.split(' ')))
    }

    /// Returns an object, such as `deployment/NAME`, as the server has stored it.
    pub(super) fn get(&self, object: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.kubectl(&format!("get {object} --output=json"))?)?)
    }

    /// Fails unless the server would create this object without a warning.
    pub(super) fn admit(&self, object: &Value) -> Result<()> {
        let file = self.folder.join("object.json");
        write(&file, object.to_string())?;
        let flags = ["create", "--dry-run=server", "--warnings-as-errors", "--filename"];
        read_output(self.command("kubectl").args(flags).arg(file)).map(drop)
    }
}

impl Drop for ApiServer<'_> {
    fn drop(&mut self) {
        for (_, child) in &mut self.processes {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
