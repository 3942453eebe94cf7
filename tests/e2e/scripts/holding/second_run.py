"""Changes files as a test run does, under the same names as any other run."""
import contextlib, os, sys, time

side = sys.argv[1]
for number in range(60):
    directory = f"package{number // 20}/__pycache__"
    os.makedirs(directory, exist_ok=True)
    with open(f"{directory}/module{number}.{side}", "x") as file: file.write(f"code {number}")
    os.replace(file.name, f"{directory}/module{number}")

    with open(f"log{number // 10}", "a") as file: file.write(side[0])
    with open(f"report{number}", "w") as file: file.write("passed")
    with open("scratch", "w") as file: file.write("scratch")
    with contextlib.suppress(FileNotFoundError): os.remove("scratch")
    time.sleep(0.01)
