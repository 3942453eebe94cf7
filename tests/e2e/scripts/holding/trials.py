"""Edits a small project and runs its tool on a node, while the user keeps working in the checkout.

trials.py TOOL alone|twice ROUNDS NODE. With `twice`, each edit also starts the tool at home. Reports every round that fails.
"""
import os, random, re, subprocess, sys, threading, time
from pathlib import Path

tool, company, rounds, node = sys.argv[1:]
MODULES = range(6)

# Each project has its files, the one that is edited, a command, and a pattern for the edit's number in the result.
FILES, (EDITED, TEXT), COMMAND, PATTERN = {
    "mypy": (
        {"pyproject.toml": "[tool.mypy]\nstrict = true\n", "src/main.py": "import value\nreveal_type(value.VALUE)\n"},
        ("src/value.py", "from typing import Final\nVALUE: Final = {}\n#"),
        "mypy src",
        r"Literal\[(\d+)\]",
    ),
    "pytest": (
        {"pytest.ini": ""} | {f"src/test_{n}.py": "import value\ndef test(): print('value', value.VALUE)\n" for n in MODULES},
        ("src/value.py", "VALUE = {}\n#"),
        "pytest -qs",
        r"value (\d+)",
    ),
    "tsc": (
        {"package.json": "{}", "tsconfig.json": '{"compilerOptions": {"outDir": "dist", "declaration": true, "types": [], "lib": ["es5"], "skipLibCheck": true}}'}
        | {f"src/part{n}/index.ts": "import {VALUE} from '../value';\nexport const copy = VALUE;\n" for n in MODULES},
        ("src/value.ts", "export const VALUE = {};\n//"),
        # Natively too, one run would remove the other's outputs.
        "tsc" if company == "twice" else "rm -rf dist; tsc",
        r"const \w+ = (\d+)",
    ),
    "cargo": (
        {"Cargo.toml": '[package]\nname = "trial"\nversion = "0.1.0"\nedition = "2021"\n[profile.dev]\ndebug = false\n',
         "src/main.rs": 'mod value;\nfn main() { println!("value {}", value::VALUE) }\n'},
        ("src/value.rs", "pub const VALUE: u32 = {};\n//"),
        "cargo run -q --offline",
        r"value (\d+)",
    ),
    "make": (
        {"Makefile": "app: $(patsubst %.c,%.o,$(wildcard src/*.c))\n\t$(CC) -o $@ $^\nCFLAGS = -MMD\n-include src/*.d\n",
         "src/main.c": "int main(void) { return 0; }\n"}
        | {f"src/part{n}.c": '#include "value.h"\nint printf(const char *, ...);\n'
           '__attribute__((constructor)) static void show(void) { printf("value %d\\n", VALUE); }\n' for n in MODULES},
        ("src/value.h", "#define VALUE {}\n//"),
        "make -sj2 && ./app",
        r"value (\d+)",
    ),
}[tool]
COUNT = {"mypy": 1, "cargo": 1, "tsc": len(MODULES) + 1}.get(tool, len(MODULES))
NOTES = ["notes", "src/notes"]
IGNORED = "__pycache__ /dist /target /app *.o *.d Cargo.lock *.saving afield.toml"

# Without the proposal's volumes, both sides also share the tool's cache.
OPTIONS = ["", "--no-project --contain --own .", "--no-project --stay --own ."]
if tool == "mypy":
    # Each of its hundreds of locks then waits.
    OPTIONS = [""] * 20 + OPTIONS


def sh(command):
    return subprocess.run(command, shell=True, check=True, stdout=subprocess.PIPE, text=True).stdout


def start(command):
    return subprocess.Popen(command, shell=True, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def save(path, text):
    Path(f"{path}.saving").write_text(text)
    os.rename(f"{path}.saving", path)


def work(is_over, source, problems):
    """Saves notes and the `source`, if there is one, and stashes them."""
    try:
        while not is_over.wait(random.uniform(0, 0.15)):
            save(NOTES[0], str(time.time()))
            Path(NOTES[1]).write_text(str(time.time()))
            if source:
                save(EDITED, source)
            sh("git status 2>&1; git stash -q")
    except (OSError, subprocess.CalledProcessError) as error:
        problems.append(f"the user's work fails: {error}")


def check(side, process, number, may_fail):
    output = process.communicate()[0]
    if process.returncode != 0:
        is_excused = may_fail and 0 < process.returncode < 125
        return [] if is_excused else [f"{side} ends with {process.returncode}: {output[-1500:]}"]
    return [] if tool == "tsc" else compare(side, output, number)


def compare(side, result, number):
    return [] if re.findall(PATTERN, result) == [str(number)] * COUNT else [f"{side} has a wrong result: {result}"]


def play(number, options, delay):
    # Python and mypy miss an edit that changes neither the size nor the second.
    source = TEXT.format(number) + "." * number + "\n"
    save(EDITED, source)
    sh("git commit -qam edit")
    if number % 10 == 0:
        sh("git clean -qfdx -e afield.toml")

    # While git restores a source with another comment, a native tool may find none either.
    saved = [None, source, source.replace(".\n", ",\n"), source][number % 4]
    may_fail = saved not in (None, source)

    problems, is_over = [], threading.Event()
    user = threading.Thread(target=work, args=(is_over, saved, problems))
    user.start()
    runs = {"the job": start(f"exec afield run --quiet --on {node} {options} sh -c '{COMMAND}'")}
    if company == "twice":
        time.sleep(delay)
        runs["the run at home"] = start(COMMAND)
    for side, process in runs.items():
        problems += check(side, process, number, may_fail)
    is_over.set()
    user.join()

    if tool == "tsc" and all(process.returncode == 0 for process in runs.values()):
        problems += compare("dist", "".join(path.read_text() for path in Path("dist").rglob("*.d.ts")), number)
    if tool == "make" and not saved and subprocess.call(["make", "-sq"]) != 0:
        problems.append("make at home takes the job's outputs for outdated")
    if changes := sh("git status --porcelain"):
        problems.append(f"git sees changes: {changes}")
    return problems


os.mkdir(tool)
os.chdir(tool)
for path, text in (FILES | dict.fromkeys([*NOTES, EDITED], "") | {".gitignore": IGNORED.replace(" ", "\n")}).items():
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)
sh("git init -q && git config user.name a && git config user.email a@example.org && git config gc.auto 0 && git add . && git commit -qm first")

# The trials decide whether the proposal may have the checkout, so they enable that entry in any case.
sh("""afield init && sed -Ei 's/# (own = |"\\.",)/\\1/' afield.toml && grep -q '^[^#]*"\\."' afield.toml && afield init --approve""")

failures, began, seconds = 0, time.monotonic(), {}
for number in range(1, int(rounds) + 1):
    options, round_began = OPTIONS[number % len(OPTIONS)], time.monotonic()
    problems = play(number, options, random.uniform(0, seconds.get(options, 0) / 2))
    seconds[options] = time.monotonic() - round_began
    failures += bool(problems)
    for problem in problems:
        print(f"round {number} ({options or 'afield.toml'}): {problem}", file=sys.stderr, flush=True)

if changes := sh(f"afield run --quiet --on {node} git status --porcelain < /dev/null"):
    sys.exit(f"git in a job sees changes: {changes}")
print(f"{tool} {company}: {failures} of {rounds} rounds have failed, in {time.monotonic() - began:.0f} s", file=sys.stderr)
sys.exit(failures > 0)
