//! The settings for a login with a token.
//!
//! Invariant: a setting that would have no effect with the chosen `auth` is refused.

use std::collections::BTreeMap;
use std::path::PathBuf;

use postrider_core::{EntraCredential, Error, Result, Secret, codes};
use postrider_settings::{EntraConfig, Settings, choices};
use url::Url;

use crate::plain_text::is_loopback;

/// Where a login's password or token comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum AuthMethod {
    /// The configured password, if any.
    #[default]
    Password,
    /// Microsoft Entra ID.
    Entra,
    /// A request that is signed with the process's AWS credentials.
    AwsIam,
    /// OAuth 2.0 client credentials.
    OAuth,
    /// A file that another program keeps current.
    TokenFile,
    /// The output of a program.
    TokenCommand,
}

choices!(AuthMethod {
    Password = "password",
    Entra = "entra",
    AwsIam = "aws-iam",
    OAuth = "oauth",
    TokenFile = "token-file",
    TokenCommand = "token-command",
});

impl AuthMethod {
    fn name(self) -> &'static str {
        match self {
            Self::Password => "password",
            Self::Entra => "entra",
            Self::AwsIam => "aws-iam",
            Self::OAuth => "oauth",
            Self::TokenFile => "token-file",
            Self::TokenCommand => "token-command",
        }
    }

    fn check_feature(self) -> Result<()> {
        let feature = match self {
            Self::Entra if cfg!(not(feature = "entra")) => "entra",
            Self::AwsIam if cfg!(not(feature = "aws")) => "aws",
            Self::OAuth if cfg!(not(feature = "oauth")) => "oauth",
            _ => return Ok(()),
        };
        Err(Error::for_setting("auth", format!("this build does not support {:?}", self.name()))
            .with_remedy(format!(
                "build with the cargo feature {feature} (for the library: auth-{feature})"
            )))
    }
}

/// How a login gets a token in place of a password.
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct AuthConfig {
    /// Where the login's token comes from. With `password`, no token is used.
    pub auth: AuthMethod,
    /// The kind of identity that signs in. Required with `auth = "entra"`.
    #[setting(shape = Choice(EntraCredential::KINDS))]
    pub credential: Option<String>,
    /// With `entra`: the tenant (directory) id.
    pub tenant_id: Option<String>,
    /// With `entra` or `oauth`: the id of the application or of the managed identity.
    pub client_id: Option<String>,
    /// With `entra` or `oauth`: the application's secret.
    pub client_secret: Option<Secret>,
    /// With `entra`: where to sign in; by default `AZURE_AUTHORITY_HOST`, or the public cloud.
    pub authority: Option<String>,
    /// With `oauth`: the token endpoint.
    pub token_url: Option<String>,
    /// With `entra` or `oauth`: the token's scope. With `aws-iam` on Redis: the cache's name.
    pub scope: Option<String>,
    /// With `oauth`: further fields of the token request, such as `{ audience = "https://api" }`.
    pub token_parameters: BTreeMap<String, Secret>,
    /// With `aws-iam`: the region; by default from the host's name, or from AWS's own settings.
    pub region: Option<String>,
    /// PEM file with the CA certificates of the token service; by default the system's.
    pub token_ca_file: Option<PathBuf>,
    /// With `token-file`: the file that holds the token.
    pub token_file: Option<PathBuf>,
    /// With `token-command`: the program that prints the token, and its arguments.
    #[setting(shape = Texts)]
    pub token_command: Vec<String>,
}

impl AuthConfig {
    /// Returns whether the login uses a token.
    pub fn has_token(&self) -> bool {
        self.auth != AuthMethod::Password
    }

    /// Checks that the settings fit together, and that this build supports them. Reads no file.
    ///
    /// # Errors
    /// `Permanent`, with a message that starts with the setting's name.
    pub fn check(&self) -> Result<()> {
        use AuthMethod::{AwsIam, Entra, OAuth, TokenCommand, TokenFile};

        // Each row has a setting's name, whether it is set, the methods that use it, and the method
        // that requires it.
        let keys: [(_, _, &[AuthMethod], _); 12] = [
            ("credential", self.credential.is_some(), &[Entra], None),
            ("tenant_id", self.tenant_id.is_some(), &[Entra], None),
            ("token_url", self.token_url.is_some(), &[OAuth], Some(OAuth)),
            ("client_id", self.client_id.is_some(), &[Entra, OAuth], Some(OAuth)),
            ("client_secret", self.client_secret.is_some(), &[Entra, OAuth], Some(OAuth)),
            ("authority", self.authority.is_some(), &[Entra], None),
            ("scope", self.scope.is_some(), &[Entra, OAuth, AwsIam], None),
            ("token_parameters", !self.token_parameters.is_empty(), &[OAuth], None),
            ("region", self.region.is_some(), &[AwsIam], None),
            ("token_ca_file", self.token_ca_file.is_some(), &[Entra, OAuth, AwsIam], None),
            ("token_file", self.token_file.is_some(), &[TokenFile], Some(TokenFile)),
            ("token_command", !self.token_command.is_empty(), &[TokenCommand], Some(TokenCommand)),
        ];
        for (key, is_set, used_by, needed_by) in keys {
            if is_set && !used_by.contains(&self.auth) {
                let names = Vec::from_iter(used_by.iter().map(|one| format!("{:?}", one.name())));
                let text = format!("is only used with auth = {}", names.join(" or "));
                return Err(Error::for_setting(key, text));
            }
            if !is_set && needed_by == Some(self.auth) {
                let text = format!("is missing; auth = {:?} needs it", self.auth.name());
                return Err(Error::for_setting(key, text));
            }
        }
        if self.auth == Entra {
            self.to_identity()?;
        }
        self.token_url.as_deref().map_or(Ok(()), check_token_url)?;
        self.auth.check_feature()
    }

    pub(super) fn to_identity(&self) -> Result<EntraCredential> {
        let Self { credential, tenant_id, client_id, client_secret, .. } = self.clone();
        EntraCredential::from_settings(credential.as_deref(), tenant_id, client_id, client_secret)
    }
}

impl From<EntraCredential> for AuthConfig {
    fn from(identity: EntraCredential) -> Self {
        let EntraConfig { credential, tenant_id, client_id, client_secret, .. } = identity.into();
        let rest = Self::new().auth(AuthMethod::Entra);
        Self { credential, tenant_id, client_id, client_secret, ..rest }
    }
}

fn check_token_url(text: &str) -> Result<()> {
    let url = Url::parse(text).ok().filter(|url| !url.authority().contains('@'));
    match url.as_ref().map(|url| (url.scheme(), url.host_str().is_some_and(is_loopback))) {
        Some(("https", _) | ("http", true)) => Ok(()),
        Some(("http", false)) => Err(Error::for_setting(
            "token_url",
            "the client secret must not go to another host without TLS",
        )
        .with_remedy("use https://")
        .with_code(codes::CONFIG_PLAIN_TEXT)),
        _ => Err(Error::for_setting("token_url", "is not valid")
            .with_remedy("use the form https://host/path, without a user or password")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_starts_with_the_key_to_change() {
        let oauth = |url| {
            format!("auth = 'oauth'\nclient_id = 'a'\nclient_secret = 'b'\ntoken_url = '{url}'")
        };
        for (text, start) in [
            ("client_id = 'a'", "client_id: is only used with auth = \"entra\" or \"oauth\""),
            ("auth = 'entra'", "credential: is missing"),
            ("auth = 'entra'\nregion = 'a'", "region: is only used"),
            ("auth = 'oauth'", "token_url: is missing"),
            ("auth = 'token-file'", "token_file: is missing"),
            ("auth = 'token-command'", "token_command: is missing"),
            (&oauth("http://id.example/token"), "token_url: the client secret must not"),
            (&oauth("https://a:b@id.example/token"), "token_url: is not valid"),
            (&oauth("id.example"), "token_url: is not valid"),
        ] {
            let config: AuthConfig = postrider_settings::from_toml(text).expect(text);
            let error = config.check().expect_err(text);
            assert!(error.to_string().starts_with(start), "{error}");
        }
    }
}
