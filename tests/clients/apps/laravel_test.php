<?php

// Runs Laravel's queue and worker, after JOBS delayed jobs have come due. usage: php laravel_test.php PORT PORT JOBS

use Illuminate\Container\Container;
use Illuminate\Contracts\Debug\ExceptionHandler;
use Illuminate\Events\Dispatcher;
use Illuminate\Queue\Capsule\Manager;
use Illuminate\Queue\Worker;
use Illuminate\Queue\WorkerOptions;
use Illuminate\Redis\RedisManager;

foreach (['Events', 'Queue', 'Redis'] as $component) {
    require_once "Illuminate/$component/autoload.php";
}

[, $producerPort, $workerPort, $jobs] = array_map('intval', $argv);
$expect = fn ($wanted, $found) => $wanted === $found ?: throw new Exception(json_encode([$wanted, $found]));

$container = new Container();
$manager = new Manager($container);
$servers = [];
foreach (['producer' => $producerPort, 'worker' => $workerPort] as $name => $port) {
    $servers[$name] = ['host' => '127.0.0.1', 'port' => $port];
    $manager->addConnection(['driver' => 'redis', 'connection' => $name, 'queue' => 'q', 'block_for' => 1], $name);
}
$container->instance('redis', new RedisManager($container, 'phpredis', $servers));

// The handler records each job's number. Job -1 fails on its first attempt.
$handler = new class {
    public array $done = [];

    public function fire($job, $data)
    {
        if ($data === -1 && $job->attempts() === 1) {
            throw new DomainException('first attempt');
        }
        $this->done[] = $data;
        $job->delete();
    }
};
$container->instance('record', $handler);

// A worker only reports its errors, and continues.
$reporter = new class implements ExceptionHandler {
    public function report(Throwable $e)
    {
        $e instanceof DomainException ?: throw $e;
    }

    public function shouldReport(Throwable $e)
    {
        return true;
    }

    public function render($request, Throwable $e)
    {
        throw $e;
    }

    public function renderForConsole($output, Throwable $e)
    {
        throw $e;
    }
};
$worker = new Worker($manager->getQueueManager(), new Dispatcher($container), $reporter, fn () => false);
$work = fn () => $worker->runNextJob('worker', 'q', new WorkerOptions(sleep: 0, maxTries: 2));
$queue = $manager->getConnection('producer');

$queue->push('record', -1);
$queue->push('record', -2);
$queue->later(3600, 'record', -3);
array_map($work, range(1, 3));
$expect([[-2, -1], 1], [$handler->done, $queue->size()]);

// The delayed jobs are copies of a real one, with the size of a serialized job class.
$redis = $container['redis']->connection('producer')->client();
$model = json_decode($redis->zRange('queues:q:delayed', 0, 0)[0], true) + ['padding' => str_repeat('x', 400)];
foreach (array_chunk(range(1, $jobs), 1000) as $numbers) {
    $entries = array_map(fn ($n) => [$n, json_encode(['id' => "job$n", 'data' => $n] + $model)], $numbers);
    $expect(count($numbers), $redis->zAdd('queues:q:delayed', ...array_merge(...$entries)));
}
array_map($work, range(1, 3));
$expect([[-2, -1, 1, 2, 3], $jobs - 3], [$handler->done, $redis->lLen('queues:q')]);
$expect([$jobs - 2, 0], [$queue->clear('q'), $queue->size()]);
