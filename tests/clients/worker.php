<?php

// Runs the operations of workers.py with phpredis. usage: php worker.php standalone|cluster PORT

[, $mode, $port] = $argv;
if ($mode === 'cluster') {
    $redis = new RedisCluster(null, ["127.0.0.1:$port"]);
} else {
    $redis = new Redis();
    $redis->connect('127.0.0.1', (int) $port);
}

$operations = [
    'get' => fn ($key) => $redis->get($key),
    'incr' => fn ($key) => $redis->incr($key) ?: throw new Exception($redis->getLastError()),
    'multi' => fn ($key) => $redis->multi()->incr($key)->expire($key, 1000)->exec(),
    'pipeline' => fn ($key) => $redis->pipeline()->incr($key)->get($key)->exec(),
    'watch' => fn ($key) => $redis->watch($key),
    'cas' => function ($key) use ($redis) {
        do {
            $redis->watch($key);
            $value = (int) $redis->get($key);
        } while (!$redis->multi()->set($key, $value + 1)->exec());
    },
];

while ($line = fgets(STDIN)) {
    [$operation, $key] = explode(' ', trim($line));
    try {
        $outcome = ['result' => $operations[$operation]($key)];
    } catch (Exception $error) {
        $outcome = ['error' => $error->getMessage()];
    }
    echo json_encode($outcome), "\n";
}
