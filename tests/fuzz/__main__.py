"""`python -m tests.fuzz SECONDS` fuzzes each target, and stores inputs that reach new code in .cache/fuzz.

`python -m tests.fuzz --keep` adds those inputs to the repository's corpus.
"""

import re
import subprocess
import sys
from pathlib import Path

from tests.fuzz import corpus

WORK_FOLDER = Path(".cache/fuzz")


def main(seconds: int) -> int:
    """Fuzz each target for `seconds` in a separate process, and return the number of targets that failed."""
    from tests.fuzz.targets import TARGETS, seeds

    failure_count = 0
    for target in TARGETS:
        folder = WORK_FOLDER / target
        write_seeds(folder, [*seeds(target), *corpus.load_corpus(target)])
        dictionary_file = WORK_FOLDER / f"{target}.words"
        dictionary_file.write_text(dictionary(seeds(target)), encoding="ascii")
        flags = [
            f"-max_total_time={seconds}",
            f"-artifact_prefix={WORK_FOLDER}/{target}-",
            "-max_len=20000",
            "-timeout=10",
            "-rss_limit_mb=2048",
            "-print_final_stats=1",
            f"-dict={dictionary_file}",
        ]
        if run_libfuzzer(target, [*flags, str(folder)]) != 0:
            failure_count += 1
    return failure_count


def keep() -> None:
    """Add the inputs in the work folder to each target's corpus."""
    from tests.fuzz.targets import TARGETS

    for target in TARGETS:
        paths = sorted((WORK_FOLDER / target).iterdir())
        new_inputs = [path.read_bytes() for path in paths]
        corpus.save_corpus(target, corpus.load_corpus(target) + new_inputs)


def write_seeds(folder: Path, inputs: list[bytes]) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for number, data in enumerate(inputs):
        (folder / f"seed-{number}").write_bytes(data)


def dictionary(inputs: list[bytes]) -> str:
    """Build a libFuzzer dictionary from valid inputs, because random mutation rarely produces a keyword."""
    words = {word for data in inputs for word in re.findall(rb'"[\w./:-]{1,60}"|\w{2,60}', data)}
    json_tokens = {b"{", b"}", b"[", b"]", b":", b",", b"null", b"true", b"-1", b"1e999", b'"":', b'{"__metadata__":'}
    lines = []
    for token in sorted(words | json_tokens):
        escaped = "".join(f"\\x{byte:02x}" for byte in token)
        lines.append(f'"{escaped}"\n')
    return "".join(lines)


def run_libfuzzer(target: str, flags: list[str]) -> int:
    return subprocess.run([sys.executable, "-m", "tests.fuzz", "--target", target, *flags], check=False).returncode


def fuzz(target: str, flags: list[str]) -> None:
    """Hand this process over to libFuzzer."""
    import atheris

    # Only modules that are first imported here are instrumented, so this file imports the targets inside functions.
    with atheris.instrument_imports(include=["fedbucket.protocol", "json", "tomllib"]):
        from tests.fuzz.targets import TARGETS

    def run_target(data: bytes) -> None:
        TARGETS[target](bytes(data))

    atheris.Setup([sys.argv[0], *flags], run_target)
    atheris.Fuzz()


if __name__ == "__main__":
    match sys.argv[1]:
        case "--target":
            fuzz(sys.argv[2], sys.argv[3:])
        case "--keep":
            keep()
        case seconds:
            sys.exit(main(int(seconds)))
