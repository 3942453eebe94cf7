import glob, json, os, signal, subprocess
words = json.load(open(*glob.glob('data/kernels/afield-big-*/kernel.json')))['argv']
words = [word.format(connection_file='ports.json') for word in words]
kernel = subprocess.Popen(words, stdout=subprocess.PIPE, start_new_session=True)
assert kernel.stdout.readline() == b'-f ports.json\n'
guest, = json.loads(subprocess.check_output(['afield', 'ps', '--json']))
assert (guest['pid'], guest['node']) == (kernel.pid, 'big'), guest
os.killpg(kernel.pid, signal.SIGINT)
assert kernel.wait() == 42
