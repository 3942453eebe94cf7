use serde_json::json;

use super::*;
use crate::project::{Contain, ProjectFile};

/// A project's files. Each has the text after its `=`, in which `@` stands for the project's directory.
struct Files {
    _directory: tempfile::TempDir,
    root: PathBuf,
}

impl Files {
    fn new(files: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap().join("project");
        std::fs::create_dir(&root).unwrap();

        let project = Self {
            _directory: directory,
            root,
        };
        for file in files.split(' ').filter(|file| !file.is_empty()) {
            let (name, text) = file.split_once('=').unwrap_or((file, "build:"));
            project.write(name, text);
        }
        project
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.root.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text.replace('@', self.root.to_str().unwrap())).unwrap();
    }

    fn file(&self, bytes: impl Into<Vec<u8>>) -> ProjectFile {
        ProjectFile {
            root: self.root.clone(),
            bytes: bytes.into(),
        }
    }

    /// Returns the proposed text and its volumes, after checking what every proposal has.
    fn proposal(&self) -> (String, String) {
        let text = propose(&self.root);
        let file = self.file(text.clone());
        let project = file.parse().unwrap();
        assert_eq!(project.contain, Contain::Project);
        assert_eq!(project.own[0].get_ref(), Path::new("."));
        assert!(Amendment::of(&file, &project).is_none(), "{text}");

        let paths = project.volumes.iter().map(|it| it.get_ref().to_str().unwrap());
        (text, Vec::from_iter(paths).join(" "))
    }
}

fn proposal(files: &str) -> (String, String) {
    Files::new(files).proposal()
}

fn environment<'a>(pairs: &'a [(&str, &str)]) -> impl Fn(&str) -> Option<PathBuf> + 'a {
    move |name| Some(pairs.iter().find(|(key, _)| *key == name)?.1.into())
}

const CMAKE: &str = "CMakeCache.txt=CMAKE_HOME_DIRECTORY:INTERNAL=@";
const MESON: &str = r#"meson-private/x meson-info/meson-info.json={"directories":{"source":"@"}}"#;

#[test]
fn an_environment_with_cuda_or_rocm_gets_gpus() {
    let wheel = |name| format!(".venv/pyvenv.cfg .venv/lib/python3.14/site-packages/{name}.dist-info/RECORD");
    let conda = |name| format!(".pixi/envs/default/conda-meta/{name}.json");
    for (files, expected) in [
        (wheel("nvidia_cuda_runtime-13.0.96"), true),
        (wheel("torch-2.11.0+rocm7.2"), true),
        (conda("cuda-cudart-13.0.96-hecca717_0"), true),
        (wheel("torch-2.11.0+cpu"), false),
        (wheel("nvidia_nccl_cu12-2.28.9"), false),
        (conda("numpy-2.5.2-py314h2b28147_0"), false),
    ] {
        let files = Files::new(&files);
        let project = files.file(files.proposal().0).parse().unwrap();
        assert_eq!(project.gpus.0.is_some(), expected, "{:?}", files.root);

        let adds_key = |text: &str| {
            let file = files.file(text);
            let amendment = Amendment::of(&file, &file.parse().unwrap()).unwrap();
            amendment.additions.contains("gpus = ")
        };
        assert_eq!((adds_key(""), adds_key("gpus = 0")), (expected, false));
    }
}

#[test]
fn own_names_the_files_that_tools_lock() {
    assert!(proposal(".pre-commit-config.yaml").0.contains("pre-commit/db.db"));
    assert!(!proposal("setup.py").0.contains("pre-commit/db.db"));

    let wrapper = "gradle/wrapper/gradle-wrapper.properties=distributionUrl=/gradle-8.5-bin.zip";
    let (text, _) = proposal(&format!("build.gradle {wrapper}"));
    assert!(
        text.contains("\".gradle/8.5/fileHashes/fileHashes.lock\""),
        "{text}"
    );
    assert!(!proposal("build.gradle").0.contains("fileHashes"));
}

#[test]
fn any_directory_gets_a_file_that_says_what_is_unknown() {
    for files in [
        "",
        "Makefile",
        "manage.py",
        "DESCRIPTION",
        "Gemfile",
        "package.json",
    ] {
        let (text, volumes) = proposal(files);
        assert!(volumes.is_empty() && text.contains(NO_VOLUMES), "{text}");
    }
    assert!(
        proposal("meson.build")
            .0
            .contains("afield has found no build directory")
    );
}

#[test]
fn directories_of_many_projects_are_declined() {
    let home = target_of("~".as_ref());
    for directory in home.ancestors().chain([Path::new("/tmp")]) {
        let error = root_for(directory).unwrap_err().to_string();
        assert!(error.contains("run this in a project's directory"), "{error}");
    }
}

#[test]
fn each_kind_of_project_gets_its_directories() {
    let meson = MESON.replace("meson-", "out/meson-").replace("/out/", "/");
    for (files, expected) in [
        ("setup.py .pytest_cache/x .ruff_cache/x", ""),
        ("uv.lock tox.ini .mypy_cache/x", ".mypy_cache"),
        ("pyproject.toml=[tool.mypy]", ".mypy_cache"),
        ("CMakeLists.txt", "build"),
        ("CMakeLists.txt build/CMakeCache.txt", "build"),
        ("CMakeLists.txt build.gradle src/x", "build"),
        (&format!("CMakeLists.txt {CMAKE}"), "build"),
        (&format!("CMakeLists.txt a/{CMAKE} b/{CMAKE}"), "a b"),
        (
            &format!("CMakeLists.txt build/a/{CMAKE} build/b/{CMAKE}"),
            "build",
        ),
        (&format!("CMakeLists.txt out/a/{CMAKE} out/results"), "out/a"),
        (&format!("CMakeLists.txt zlib/b/{CMAKE}/zlib"), "build"),
        (&format!("meson.build {meson}"), "out"),
        (
            "settings.gradle.kts a/b/build.gradle.kts a/b/src/x z\"/build.gradle z\"/src/x",
            "z\"/build a/b/build",
        ),
        ("pom.xml src/x src/it/pom.xml src/it/src/x", "target"),
        ("pom.xml core/pom.xml core/src/x", "core/target"),
    ] {
        assert_eq!(proposal(files).1, expected, "{files}");
    }
}

#[test]
fn presets_name_the_build_directories() {
    let files = Files::new("CMakeLists.txt");
    let on = |system| json!({"type": "equals", "lhs": "${hostSystemName}", "rhs": system});
    let common = json!({"include": ["../CMakePresets.json"], "configurePresets": [
        {"name": "base", "hidden": true, "binaryDir": "${sourceDir}/b-${presetName}", "inherits": "base"},
        {"name": "linux", "hidden": true, "condition": on("Linux"), "environment": {"KIND": "${generator}"}},
    ]});
    let project = json!({"include": ["cmake/common.json"], "configurePresets": [
        {"name": "debug", "inherits": ["linux", "base"]},
        {"name": "windows", "inherits": "base", "condition": on("Windows")},
        {"name": "nested", "binaryDir": "out/build/${presetName}"},
        {"name": "beside", "binaryDir": "${sourceParentDir}/${sourceDirName}-build"},
        {"name": "vendor", "binaryDir": "$vendor{x}"},
    ]});
    let user = json!({"configurePresets": [
        {"name": "mine", "inherits": "debug", "generator": "Ninja", "binaryDir": "$env{KIND}"},
    ]});
    files.write("cmake/common.json", &common.to_string());
    files.write("CMakePresets.json", &project.to_string());
    files.write("CMakeUserPresets.json", &user.to_string());

    let (text, volumes) = files.proposal();
    assert_eq!(volumes, "Ninja b-debug out");
    assert!(text.contains("project-build` is left out of `volumes`: it is neither"));
    assert!(text.contains("\"out/**/compile_commands.json\""), "{text}");

    files.write("out/install/nested/bin/program", "");
    assert_eq!(files.proposal().1, "Ninja b-debug out/build");

    afield_fuzz::run(&[project, common].map(|it| it.to_string().into()), |_, bytes| {
        std::fs::write(files.root.join("CMakePresets.json"), bytes).unwrap();
        files.file(propose(&files.root)).parse().unwrap();
    });
}

#[test]
fn presets_follow_their_schema() {
    let builds = |version: u32, presets: serde_json::Value| {
        let files = Files::new("");
        let included = json!({"version": version, "configurePresets": [
            {"name": "base", "hidden": true, "binaryDir": "${fileDir}/${presetName}", "environment": {"HERE": "${fileDir}"}},
            {"name": "never", "hidden": true, "condition": false},
            {"name": "null", "hidden": true, "condition": null},
        ]});
        files.write("sub/base.json", &included.to_string());
        let top = json!({"version": 13, "include": ["sub/base.json"], "configurePresets": presets});
        files.write("CMakePresets.json", &top.to_string());

        let builds = presets::paths(&files.root).builds;
        Vec::from_iter(
            builds
                .iter()
                .map(|it| it.strip_prefix(&files.root).unwrap().to_str().unwrap()),
        )
        .join(" ")
    };

    let heirs = json!([
        {"name": "a", "inherits": "base"},
        {"name": "b", "inherits": "base", "binaryDir": "$env{HERE}/${configurePresetName}"},
    ]);
    assert_eq!(builds(11, heirs.clone()), "a b");
    assert_eq!(builds(12, heirs), "sub/a sub/b");

    let macros = json!([
        {"name": "a", "binaryDir": "a$env{AFIELD_UNSET}$penv{AFIELD_UNSET}${generator}"},
        {"name": "b", "binaryDir": "b$env{EMPTY}$env{AFIELD_UNSET}", "environment": {"EMPTY": "", "AFIELD_UNSET": null}},
        {"name": "c", "binaryDir": "c$x${pathListSep}${dollar}"},
        {"name": "d", "binaryDir": "d$env{LOOP}", "environment": {"LOOP": "$env{LOOP}"}},
    ]);
    assert_eq!(builds(13, macros), "a b c$x:$");

    let unix = json!({"type": "inList", "string": "${hostSystemName}", "list": ["Darwin", "Linux"]});
    let unknown = json!({"type": "matches", "string": "a", "regex": "a"});
    for (condition, expected) in [
        (unix.clone(), "a"),
        (json!({"type": "not", "condition": unix}), ""),
        (json!({"type": "not", "condition": unknown}), "a"),
        (json!({"type": "allOf", "conditions": [unknown, false]}), ""),
        (json!({"type": "anyOf", "conditions": [unknown, false]}), "a"),
        (
            json!({"type": "notEquals", "lhs": "$env{AFIELD_UNSET}", "rhs": ""}),
            "",
        ),
        (json!(null), "a"),
    ] {
        let preset = json!([{"name": "a", "inherits": "never", "binaryDir": "a", "condition": condition}]);
        assert_eq!(builds(13, preset), expected, "{condition}");
    }
    assert_eq!(
        builds(13, json!([{"name": "a", "inherits": ["null", "never", "base"]}])),
        ""
    );
}

#[test]
fn mypys_settings_name_its_cache() {
    let cache = |files: &str, variables: &[(&str, &str)]| {
        let files = Files::new(files);
        let path = mypy::cache(&files.root, &environment(variables))?;
        let inner = path.strip_prefix(files.root.parent().unwrap()).unwrap_or(&path);
        Some(inner.to_str().unwrap().to_owned())
    };

    let toml = "pyproject.toml=[tool.mypy]\ncache_dir='toml'";
    for (files, expected) in [
        (toml, "project/toml"),
        (
            &format!("{toml} .mypy.ini=[mypy]\n#cache_dir=a\nCache_Dir:\tini"),
            "project/ini",
        ),
        (
            &format!("{toml} mypy.ini=[mypy]\n[mypy-a]\ncache_dir=a"),
            "project/.mypy_cache",
        ),
        (
            "pyproject.toml=[tool.ruff] setup.cfg=[mypy]\ncache_dir=${A}/$A.$B",
            "project/a/a.$B",
        ),
        (
            "setup.cfg=#mypy ../mypy.ini=[mypy]\ncache_dir=$MYPY_CONFIG_FILE_DIR/above",
            "above",
        ),
    ] {
        assert_eq!(cache(files, &[("A", "a")]).unwrap(), expected, "{files}");
    }
    assert_eq!(cache(toml, &[("MYPY_CACHE_DIR", "/given")]).unwrap(), "/given");
    assert_eq!(cache(toml, &[("MYPY_CACHE_DIR", "/dev/null")]), None);
    assert_eq!(cache("setup.py", &[("MYPY_CACHE_DIR", "/given")]), None);

    assert_eq!(
        proposal(&format!("{toml} toml/3.14/x toml/CACHEDIR.TAG")).1,
        "toml"
    );
    assert_eq!(proposal(&format!("{toml} toml/3.14/x toml/results")).1, "");
    assert!(
        proposal("mypy.ini=[mypy]\ncache_dir=a/b")
            .0
            .contains("its parent, which is missing")
    );
}

#[test]
fn no_volume_hides_an_installation_or_an_input() {
    let proposed = |files: &str, presets: serde_json::Value| {
        let files = Files::new(&format!("CMakeLists.txt {files}"));
        files.write("CMakePresets.json", &presets.to_string());
        files.proposal()
    };

    let installing = json!({"configurePresets": [
        {"name": "a", "binaryDir": "out/build/a", "cacheVariables": {"CMAKE_INSTALL_PREFIX": "${sourceDir}/out/install"}},
    ]});
    assert_eq!(proposed("out/x", installing.clone()).1, "out/build");
    let (text, volumes) = proposed("", installing);
    assert!(
        volumes.is_empty() && text.contains("its parent, which is missing"),
        "{text}"
    );

    let conan = r#"b/a/g/p.json={"configurePresets":[{"name":"a","binaryDir":"@/b/a"}]} b/a/CMakeCache.txt"#;
    let (text, volumes) = proposed(conan, json!({"include": ["b/a/g/p.json"]}));
    assert!(
        volumes.is_empty() && text.contains("the build needs b/a/g/p.json"),
        "{text}"
    );

    let configured = format!("build/{CMAKE}\nCMAKE_TOOLCHAIN_FILE:FILEPATH=conan.cmake");
    assert!(
        proposed(&configured, json!({}))
            .0
            .contains("the build needs build/conan.cmake")
    );
}

#[test]
fn cargos_settings_name_its_directories() {
    let found = |files: &str, variables: &[(&str, &str)]| {
        let files = Files::new(files);
        let variables = [variables, &[("CARGO_HOME", "/nonexistent")]].concat();
        let paths = cargo::output_directories(&files.root, &environment(&variables));
        let paths = paths.iter().map(|path| {
            let path = target_of(path);
            let inner = path.strip_prefix(files.root.parent().unwrap()).unwrap_or(&path);
            inner.to_str().unwrap().to_owned()
        });
        Vec::from_iter(paths).join(" ")
    };

    let own = ".cargo/config.toml=build.target-dir='out'";
    let above = "../.cargo/config=build.target-dir='shared'";
    assert_eq!(found("", &[]), "project/target");
    assert_eq!(found(above, &[]), "shared");
    assert_eq!(found(&format!("{own} {above}"), &[]), "project/out");
    assert_eq!(found(own, &[("CARGO_TARGET_DIR", "given")]), "project/given");
    assert_eq!(found(own, &[("CARGO_BUILD_TARGET_DIR", "/given")]), "/given");

    let including = ".cargo/config.toml=include=['config.toml',{path='a.toml'}]";
    let included = ".cargo/a.toml=build.build-dir='{workspace-root}/b/{workspace-path-hash}'";
    assert_eq!(
        found(&format!("{including} {included}"), &[]),
        "project/target project/b"
    );
}

#[test]
fn a_member_of_a_workspace_is_set_up_at_its_root() {
    let files = Files::new(
        "Cargo.toml=[workspace]\nexclude=['x'] a/b/Cargo.toml x/y/Cargo.toml w/Cargo.toml=[workspace] \
         w/named/Cargo.toml=package.workspace='../..' scripts/x",
    );
    for (directory, expected) in [
        ("a/b", ""),
        ("x/y", "x/y"),
        ("w", "w"),
        ("w/named", ""),
        ("scripts", "scripts"),
    ] {
        let root = root_for(&files.root.join(directory)).unwrap();
        assert_eq!(root, files.root.join(expected), "{directory}");
    }
}

#[test]
fn gos_settings_name_its_cache() {
    let files = Files::new("go/env=GOFLAGS=-v\nGOCACHE=/saved\n");
    let saved = ("XDG_CONFIG_HOME", files.root.to_str().unwrap());
    let cache = |variables: &[(&str, &str)]| outputs::go_cache(&environment(variables));

    assert_eq!(
        cache(&[("GOENV", "off")]),
        Some(target_of("~/.cache".as_ref()).join("go-build"))
    );
    assert_eq!(
        cache(&[("GOENV", "off"), ("XDG_CACHE_HOME", "/c")]),
        Some("/c/go-build".into())
    );
    assert_eq!(cache(&[saved]), Some("/saved".into()));
    assert_eq!(cache(&[saved, ("GOCACHE", "/given")]), Some("/given".into()));
    assert_eq!(cache(&[("GOCACHE", "off")]), None);
}

#[test]
fn a_comment_says_why_a_directory_is_left_out() {
    for (files, why) in [
        ("CMakeLists.txt build/release.sh", "it has files"),
        ("CMakeLists.txt build", "it is a symbolic link or a file"),
        ("CMakeLists.txt Makefile", "a Makefile has it as a target"),
        ("configure.ac Makefile.am", "a Makefile has it as a target"),
        ("CMakeLists.txt .git/HEAD .git/index", "git may track files there"),
    ] {
        let (text, directories) = proposal(files);
        assert_eq!(directories, "", "{files}");
        assert!(
            text.contains(&format!("# `build` is left out of `volumes`: {why}")),
            "{text}"
        );
    }
}

#[test]
fn many_modules_leave_room_for_other_volumes() {
    let modules = (10..90).map(|number| format!(" m{number}/pom.xml m{number}/src/x"));
    let (text, directories) = proposal(&format!("pom.xml{}", modules.collect::<String>()));
    assert_eq!(directories.split(' ').count(), volumes::ENTRIES_MAX);
    assert!(text.contains("`m58/target` is left out of `volumes`: there are more than 48"));
}

#[test]
fn an_amendment_adds_only_what_is_missing() {
    let files = Files::new("CMakeLists.txt mypy.ini");
    let amended = |text: &str| {
        let file = files.file(text);
        Amendment::of(&file, &file.parse().unwrap()).map(|it| it.file.text())
    };

    assert_eq!(
        amended("contain = false # mine\nVolumes = [\n  'build/a' # one, two\n] # end\nown = ['db']")
            .unwrap(),
        "contain = false # mine\nVolumes = [\n  'build/a', # one, two\n    \".mypy_cache\", # mypy's cache\n] # end\n\
         own = ['db',\n    \".\", # the whole checkout\n]\n"
    );
    assert_eq!(
        amended("contain = True\nvolumes = 'build' # mine\nown = '.'").unwrap(),
        "contain = True\nvolumes = ['build',\n    \".mypy_cache\", # mypy's cache\n] # mine\nown = '.'\n"
    );
    assert_eq!(
        amended("contain = true\nvolumes = ['./build', '.mypy_cache/']\nown = ['./']"),
        None
    );
}

#[test]
fn an_amendment_keeps_every_character_and_entry() {
    let files = Files::new("CMakeLists.txt");
    let seeds = [
        "",
        "\u{feff}# mine\r\nOWN = [ ]\r\nvolumes = ['a', # ]\r\n]\r\ncopy = ['a/b'\r\n,]",
        "contain = true\npublish = [80]\nown = [ # none\n  ]",
        "contain = True\nown = 'a' # one\nvolumes = \"b\"",
    ];
    afield_fuzz::run(&seeds.map(Vec::from), |_, bytes| {
        let old = files.file(bytes);
        let Ok(before) = old.parse() else { return };
        let Some(Amendment { file: new, .. }) = Amendment::of(&old, &before) else {
            return assert!(!before.own.is_empty() && !before.volumes.is_empty());
        };

        let (after, text) = (new.parse().unwrap(), new.text());
        assert!(Amendment::of(&new, &after).is_none(), "{text}");
        assert!(before.own.iter().all(|entry| after.own.contains(entry)));
        assert!(before.volumes.iter().all(|entry| after.volumes.contains(entry)));

        let mut letters = text.chars();
        let mut kept = old.text();
        kept.retain(|letter| !letter.is_whitespace());
        assert!(
            kept.chars().all(|letter| letters.any(|it| it == letter)),
            "{text}"
        );
    });
}

#[test]
fn large_distributions_without_an_address_are_proposed_unless_they_may_be_private() {
    let files = Files::new(".venv/pyvenv.cfg wheels/In_House-1.tar.gz");
    let site = ".venv/lib/python3.14/site-packages";
    let sizes = [
        ("Big_Lib", 9),
        ("small", 1),
        ("huge", 90),
        ("pip", 9),
        ("editable", 9),
        ("in_house", 9),
        ("locked", 9),
    ];
    for (name, megabytes) in sizes {
        let record = format!("{name}.so,sha256=a,{megabytes}000000\n");
        files.write(&format!("{site}/{name}-1.dist-info/RECORD"), &record);
        files.write(&format!("{site}/{name}-1.dist-info/WHEEL"), "Tag: py3-none-any\n");
    }
    files.write(
        &format!("{site}/editable-1.dist-info/direct_url.json"),
        r#"{"url": "file:///a"}"#,
    );
    let wheel = "https://files.pythonhosted.org/locked-1-py3-none-any.whl";
    files.write(
        "pylock.toml",
        &format!("[[packages]]\nname = 'locked'\nwheels = [{{ url = '{wheel}' }}]"),
    );
    files.write(
        "requirements.txt",
        "-f wheels\n--extra-index-url https://download.pytorch.org/whl/cpu\n",
    );

    // The list is a comment if this machine's own settings name a mirror.
    let proposed = |present: &str, variables: &[(&str, &str)]| {
        let present = files.file(present).parse().unwrap();
        let (list, comment) = downloads::propose(&files.root, &present, &environment(variables));
        let text = list.text() + &comment;
        assert!(text.contains("pypi.org"));
        let names = Vec::from_iter(text.split('"').skip(1).step_by(2)).join(" ");
        (names, files.file(text).parse().unwrap().download_names())
    };
    assert_eq!(proposed("", &[]).0, "huge big-lib");
    assert_eq!(proposed("download = ['Big.Lib']", &[]).0, "huge");
    let private = [("PIP_EXTRA_INDEX_URL", "https://corp.example/simple")];
    assert_eq!(proposed("", &private), ("huge big-lib".to_owned(), [].into()));
    files.proposal();
}
