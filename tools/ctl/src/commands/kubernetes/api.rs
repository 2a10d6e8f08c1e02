//! This pod's StatefulSet, on the Kubernetes API server.

use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use ureq::Agent;
use ureq::tls::{PemItem, TlsConfig, parse_pem};

use crate::cli::Pod;
use crate::failure::{Exit, Failure};

/// Where the kubelet mounts the pod's service account.
const ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Deserialize)]
struct Scale {
    spec: ScaleSpec,
}

#[derive(Debug, Deserialize)]
struct ScaleSpec {
    /// The API server omits a count of 0.
    #[serde(default)]
    replicas: u32,
}

/// A client with the rights of the pod's service account.
#[derive(Debug)]
pub(super) struct Api {
    agent: Agent,
    url: String,
}

impl Api {
    pub(super) fn of_pod(pod: &Pod) -> Result<Self, Failure> {
        let variable = |name| {
            env::var(name).map_err(|_| {
                Failure::usage(format!(
                    "{name} is not set: this command runs only in a pod of the Helm chart"
                ))
            })
        };
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let namespace = account("namespace")?;
        let authorities = account("ca.crt")?;
        let roots = parse_pem(authorities.as_bytes()).filter_map(|item| match item {
            Ok(PemItem::Certificate(certificate)) => Some(certificate),
            _ => None,
        });
        #[expect(deprecated, reason = "ring lacks post-quantum key exchange, but the links use it already")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = TlsConfig::builder().root_certs(roots.into()).unversioned_rustls_crypto_provider(provider);
        // The API server is inside the cluster, so an egress proxy from the environment does not apply.
        let config = Agent::config_builder().tls_config(tls.build()).proxy(None);
        Ok(Self {
            agent: config.timeout_global(Some(REQUEST_TIMEOUT)).build().into(),
            url: format!(
                "https://{host}:{port}/apis/apps/v1/namespaces/{namespace}/statefulsets/{}",
                pod.set
            ),
        })
    }

    /// The desired number of pods.
    pub(super) fn count(&self) -> Result<u32, Failure> {
        self.get("/scale").map(|scale: Scale| scale.spec.replicas)
    }

    /// The revision that new pods get, once the controller has recorded one.
    pub(super) fn revision(&self) -> Result<Option<String>, Failure> {
        self.get("").map(|set: Value| set["status"]["updateRevision"].as_str().map(str::to_owned))
    }

    fn get<T: DeserializeOwned>(&self, subresource: &str) -> Result<T, Failure> {
        let response =
            self.agent.get(format!("{}{subresource}", self.url)).header("Authorization", bearer()?).call();
        let body = response.and_then(|mut response| response.body_mut().read_to_vec());
        serde_json::from_slice(&body.map_err(|error| self.failure(&error))?).map_err(|error| {
            Failure::new(Exit::Unreachable, format!("{}: cannot decode the response: {error}", self.url))
        })
    }

    /// Changes the desired number of pods, unless it is no longer `from`.
    pub(super) fn set_count(&self, from: u32, to: u32) -> Result<(), Failure> {
        let patch = json!([
            { "op": "test", "path": "/spec/replicas", "value": from },
            { "op": "replace", "path": "/spec/replicas", "value": to },
        ]);
        let request = self.agent.patch(format!("{}/scale", self.url)).query("fieldManager", "haystackctl");
        let request = request.header("Authorization", bearer()?).content_type("application/json-patch+json");
        request.send(patch.to_string()).map(drop).map_err(|error| self.failure(&error))
    }

    fn failure(&self, error: &ureq::Error) -> Failure {
        let (exit, advice) = match error {
            ureq::Error::StatusCode(401 | 403 | 404) => {
                (Exit::Refused, ". The release's StatefulSet, Role and RoleBinding must exist")
            }
            ureq::Error::StatusCode(_) => (Exit::Unreachable, ""),
            _ => (Exit::Unreachable, ". Network policies must let this pod reach the API server"),
        };
        Failure::new(exit, format!("{}: {error}{advice}", self.url))
    }
}

/// The kubelet replaces the token before it expires, so each request reads it again.
fn bearer() -> Result<String, Failure> {
    Ok(format!("Bearer {}", account("token")?))
}

fn account(name: &str) -> Result<String, Failure> {
    let text = fs::read_to_string(format!("{ACCOUNT_DIR}/{name}")).map_err(|error| {
        Failure::usage(format!("{ACCOUNT_DIR}/{name}: {error}. The pod needs `automountServiceAccountToken`"))
    })?;
    Ok(text.trim().to_owned())
}
