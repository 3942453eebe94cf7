//! Resolves the names of nodes, and the `on` setting.

use afield_dial::trust::TrustedNodes;
use afield_proto::place::{NamedNode, Place, is_address, is_ssh, login_url};

use super::access::NodeAccess;
use super::{ConfigError, RESERVED_NAMES, Setting, Settings, Source, hosts, slurm};

/// The location at which a job runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// Run natively at home.
    Home,
    /// Run on this node.
    Node(Place),
    /// Run on any node of a configured pool. The fields are the pool's first node and the number of nodes.
    Any(Place, u32),
}

impl Target {
    /// Lists the nodes that this target stands for, with their names. A single node is called `name`; the
    /// nodes of a pool are called `name.1`, `name.2` and so on. The list is empty if the target is home.
    pub fn places(self, name: &str) -> Vec<NamedNode> {
        let named = |place, name| NamedNode { place, name };
        match self {
            Self::Home => Vec::new(),
            Self::Node(place) => vec![named(place, name.to_owned())],
            Self::Any(place, count) => (1..=count)
                .map(|instance| named(place.instance(instance), format!("{name}.{instance}")))
                .collect(),
        }
    }

    /// Returns the node, or the first instance if a launch command provides several. `None` is home.
    pub fn first_place(self) -> Option<Place> {
        match self {
            Self::Home => None,
            Self::Node(place) | Self::Any(place, _) => Some(place),
        }
    }
}

impl Settings {
    /// Returns the settings as they would be with `--on NAME`.
    pub fn on_node(&self, name: &str) -> Self {
        let mut settings = self.clone();
        settings.on.set("--on", Some(name.to_owned()));
        settings
    }

    /// Accepts `Any`, `Home` and `Embedded` in the `on` setting, unless a node has exactly that name.
    pub(super) fn fold_keyword_case(&mut self) {
        let word = self.on.value.to_ascii_lowercase();
        let is_keyword = word == "any" || RESERVED_NAMES.contains(&&*word);
        if is_keyword
            && word != self.on.value
            && matches!(self.target(), Err(ConfigError::UnknownNode { .. }))
        {
            self.on.value = word;
        }
    }

    /// Resolves the `on` setting to the location at which jobs run.
    pub fn target(&self) -> Result<Target, ConfigError> {
        self.target_of(&self.on.value)
    }

    /// Lists the nodes that the `on` setting names.
    pub fn target_nodes(&self) -> Result<Vec<NamedNode>, ConfigError> {
        self.nodes_named(&self.on.value)
    }

    /// Lists the nodes that a name or an address stands for. There are none for home.
    pub fn nodes_named(&self, name: &str) -> Result<Vec<NamedNode>, ConfigError> {
        Ok(self.target_of(name)?.places(name))
    }

    /// Returns whether afield is to choose among the saved nodes. A node that is named `any` takes precedence.
    pub fn is_any(&self) -> bool {
        self.on.value == "any" && matches!(self.target(), Err(ConfigError::UnknownNode { .. }))
    }

    /// Returns whether afield is to choose a node, among all or among a range such as `lab[1-4]`.
    pub fn is_choice(&self) -> bool {
        self.is_any() || hosts::is_range(&self.on.value)
    }

    /// Returns the names in the `on` setting. A job that may fall back does without those that this user has not saved,
    /// because its command may come from a file that colleagues share.
    pub fn named_nodes(&self) -> Result<Vec<String>, ConfigError> {
        let (mut names, mut loaded) = (hosts::expand_list(&self.on.value)?, None);
        if self.fallback.value && self.scheduling.compute_at_home.value {
            names.retain(|name| {
                let target = self.target_among(name, &mut loaded);
                !matches!(
                    target,
                    Err(ConfigError::UnknownNode { .. } | ConfigError::Untrusted { .. })
                )
            });
        }
        Ok(names)
    }

    /// Returns the nodes available to a `--spread` job: those named by `--on`, or else all saved nodes.
    pub fn spread_nodes(&self) -> Result<Vec<NamedNode>, ConfigError> {
        match matches!(self.on.source, Source::Option(_)) && !self.is_any() {
            true => self.resolve_all(&self.named_nodes()?, false),
            false => self.resolve_all(&self.saved_names()?, true),
        }
    }

    /// Resolves `names`. Without any, returns all saved nodes and the default one, which may be only an address.
    pub fn places(&self, names: &[String]) -> Result<Vec<NamedNode>, ConfigError> {
        if names.iter().any(|name| name == "home") {
            return Err(ConfigError::Home);
        }
        if !names.is_empty() {
            return self.resolve_all(names, false);
        }

        let mut names = self.saved_names()?;
        if !self.is_any() {
            names.extend(self.named_nodes()?);
        }
        let mut nodes = self.resolve_all(&names, true)?;
        nodes.retain(|node| node.place != Place::Embedded);
        Ok(nodes)
    }

    /// Returns the nodes that `any` or a range stands for.
    pub fn candidates(&self) -> Result<Vec<NamedNode>, ConfigError> {
        if self.is_any() {
            return self.places(&[]);
        }
        match self.named_nodes()? {
            names if names.is_empty() => Ok(Vec::new()),
            names => self.places(&names),
        }
    }

    /// Returns the [candidates](Self::candidates), at least one.
    pub fn any_places(&self) -> Result<Vec<NamedNode>, ConfigError> {
        let saved = Some(self.candidates()?).filter(|saved| !saved.is_empty());
        saved.ok_or_else(|| ConfigError::NoneSaved(self.on.value.clone()))
    }

    /// Fails if the configuration forbids a job for which the user has not chosen this machine.
    pub fn allow_home(&self) -> Result<(), ConfigError> {
        self.scheduling
            .compute_at_home
            .value
            .then_some(())
            .ok_or(ConfigError::NoNode)
    }

    fn saved_names(&self) -> Result<Vec<String>, ConfigError> {
        let trusted = TrustedNodes::load(&self.trusted_nodes())?;
        let trusted = trusted.all().iter().map(|node| &node.name);
        Ok(self.usable_nodes().chain(trusted).cloned().collect())
    }

    /// Lists each node once, under its first name.
    fn resolve_all(&self, names: &[String], skips_untrusted: bool) -> Result<Vec<NamedNode>, ConfigError> {
        let (mut nodes, mut loaded) = (Vec::<NamedNode>::new(), None);
        for name in names {
            let target = match self.target_among(name, &mut loaded) {
                Err(ConfigError::Untrusted { .. }) if skips_untrusted => continue,
                target => target?,
            };
            for node in target.places(name) {
                if nodes.iter().all(|other| other.place != node.place) {
                    nodes.push(node);
                }
            }
        }
        Ok(nodes)
    }

    /// Returns the names of the configured nodes that afield uses without being told to.
    pub fn usable_nodes(&self) -> impl Iterator<Item = &String> {
        let nodes = self.nodes.iter();
        nodes
            .filter(|(_, node)| !(self.is_in_allocation && slurm::is_launcher(node)))
            .map(|(name, _)| name)
    }

    /// Resolves a node's name or address.
    pub fn target_of(&self, name: &str) -> Result<Target, ConfigError> {
        self.target_among(name, &mut None)
    }

    /// `loaded` caches the list of trusted nodes, so that repeated calls read its file only once.
    pub fn target_among(&self, name: &str, loaded: &mut Option<TrustedNodes>) -> Result<Target, ConfigError> {
        if name == "home" {
            return Ok(Target::Home);
        }
        if name == "embedded" {
            return Ok(Target::Node(Place::Embedded));
        }
        if is_ssh(name) {
            return Ok(Target::Node(Place::Ssh(name.to_owned(), String::new())));
        }
        if let Some(target) = self.by_login(name) {
            return Ok(target);
        }
        let trusted: &TrustedNodes = match loaded {
            Some(trusted) => trusted,
            None => loaded.insert(TrustedNodes::load(&self.trusted_nodes())?),
        };
        let configured = match self.nodes.get(name).map(|node| &node.value) {
            Some(NodeAccess::Address(address)) => Some(address.as_str()),
            _ => None,
        };
        let by_name = trusted.named(name);
        if let (None, None, Some(url)) = (configured, by_name, login_url(name)) {
            return Ok(Target::Node(Place::Ssh(url, String::new())));
        }
        // Use the key trusted under this name, but prefer the address in the configuration.
        let address = configured.or(by_name.map(|node| node.address.as_str()));
        let (address, name) = match address.or(is_address(name).then_some(name)) {
            Some(address) => (address.to_owned(), name.to_owned()),
            None => return Err(self.unknown(name, trusted)),
        };
        match by_name.or_else(|| trusted.at(&address)).map(|node| node.key) {
            Some(key) => Ok(Target::Node(Place::Tcp { address, key })),
            None => Err(ConfigError::Untrusted { name, address }),
        }
    }

    /// Returns the error for a `name` that stands for no node.
    fn unknown(&self, name: &str, trusted: &TrustedNodes) -> ConfigError {
        if name.contains(':') {
            return ConfigError::Address(name.to_owned());
        }
        if name.contains(',') {
            return ConfigError::Several(afield_text::printable(name));
        }
        let mut known: Vec<&str> = RESERVED_NAMES.into_iter().collect();
        known.extend(self.nodes.keys().map(String::as_str));
        for node in trusted.all() {
            if !known.contains(&node.name.as_str()) {
                known.push(&node.name);
            }
        }
        let (name, known) = (name.to_owned(), known.join(", "));
        ConfigError::UnknownNode { name, known }
    }

    /// Looks up the configured node `name`, which is started through ssh or a command such as `srun`. If one
    /// configuration entry starts several nodes, a suffix selects one of them: `NAME.2` is the second.
    pub(super) fn by_login(&self, name: &str) -> Option<Target> {
        let options = |name: &str| self.node_options.get(name).cloned().unwrap_or_default();
        if let Some(Setting { value: way, .. }) = self.nodes.get(name) {
            let place = way.place(1, options(name))?;
            return Some(match way.count() {
                1 => Target::Node(place),
                count => Target::Any(place, count),
            });
        }
        let (name, instance) = name.rsplit_once('.')?;
        let instance = instance.parse().ok()?;
        let way = &self.nodes.get(name)?.value;
        let is_one = way.count() > 1 && (1..=way.count()).contains(&instance);
        Some(Target::Node(
            way.place(instance, options(name)).filter(|_| is_one)?,
        ))
    }
}
