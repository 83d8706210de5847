//! Runs the procedures of the manual.
//!
//! Each script in `recipes/` sets up what a page assumes, runs the page's commands with `manual 'START OF THE COMMAND'`,
//! and checks the result. `prelude.bash` defines the functions that the scripts share.

use std::{fs, path::Path, process::Stdio, time::Duration};

use age::{secrecy::ExposeSecret, x25519::Identity};
use anyhow::{Result, ensure};
use testkit::authority::Authority;

use super::{
    host::{self, ETCD_PATH, SCRATCH_DIR},
    manual::Manual,
};
use crate::{process::Process, workspace};

const RECIPES_DIR: &str = "xtask/workflows/src/compare/settings/deployments/recipes";
/// Timeout of a script.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(240);

/// One script.
pub struct Recipe {
    pub name: String,
    prelude: String,
    script: String,
}

impl Recipe {
    pub fn all() -> Result<Vec<Recipe>> {
        let directory = workspace::root().join(RECIPES_DIR);
        let prelude = workspace::read(&directory.join("prelude.bash"))?;
        let mut recipes = Vec::new();
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if let Some(name) = entry.file_name().to_string_lossy().strip_suffix(".sh") {
                recipes.push(Recipe {
                    name: format!("manual: {name}.sh"),
                    prelude: prelude.clone(),
                    script: workspace::read(&entry.path())?,
                });
            }
        }
        Ok(recipes)
    }

    /// The prefixes of the commands that the script takes from the manual.
    pub fn commands(&self) -> impl Iterator<Item = &str> {
        let calls = self.script.split("manual '").skip(1);
        calls.filter_map(|call| Some(call.split_once('\'')?.0))
    }

    /// Runs the script on this sandbox's [`host`].
    pub fn run(&self, manual: &Manual) -> Result<()> {
        let scratch = |name: &str| format!("{SCRATCH_DIR}/{name}");
        let authority = Authority::new("recipes");
        host::write(&scratch("ca.crt"), &authority.pem())?;
        host::issue_certificate(&authority, &[], &scratch("tls.crt"), &scratch("tls.key"))?;
        for name in ["age-1", "age-2"] {
            #[allow(deprecated, reason = "most versions of age-keygen make such keys")]
            let key = Identity::generate();
            host::write(
                &scratch(&format!("{name}.key")),
                key.to_string().expose_secret(),
            )?;
            host::write(
                &scratch(&format!("{name}.pub")),
                &key.to_public().to_string(),
            )?;
        }
        host::write(&scratch("Containerfile"), &manual.containerfile)?;

        let mut bash = host::command("bash");
        bash.args(["-c", &format!("{}\n{}", self.prelude, self.script), "bash"]);
        for prefix in self.commands() {
            bash.args([prefix, manual.command(prefix)?]);
        }
        bash.envs([("SCRATCH", SCRATCH_DIR), ("UPSTREAM", ETCD_PATH)])
            .env("KUBEADM_COMMAND", manual.kubeadm_command()?)
            .current_dir("/root")
            .stdin(Stdio::null());
        let transcript = Path::new(SCRATCH_DIR).join("transcript");
        workspace::log_to(&mut bash, &transcript)?;
        let status = Process::start(&mut bash)?.wait(SCRIPT_TIMEOUT);
        let transcript = workspace::read(&transcript)?;
        ensure!(
            status.as_ref().is_ok_and(|status| status.success()),
            "the script {}:\n{transcript}",
            if status.is_ok() {
                "failed"
            } else {
                "timed out"
            }
        );
        Ok(())
    }
}
