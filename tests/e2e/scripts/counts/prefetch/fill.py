import os
def see(): print(*(name + '+' * os.path.exists('made/' + name) for name in ('home', 'a7', 'b7', 'b8', 'new')), flush=True)
os.mkdir('made'); os.mkdir('made/in')
for i in range(200):
    with open(f'made/a{i}', 'x') as file: file.write('text')
    os.stat(f'made/a{i}')
    os.rename(f'made/a{i}', f'made/b{i}')
    os.stat(f'made/b{i}')
see(); print(len(os.listdir('made')), flush=True)
open('to').read()
see(); open('made/a7', 'x').close(); os.rename('made/b8', 'made/in/b8'); see()
print(len(os.listdir('made')), os.listdir('made/in'), 'done', flush=True)
