import time
memory = b'x' * (100 << 20)
while time.process_time() < 0.5: pass
