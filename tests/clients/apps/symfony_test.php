<?php

// Runs Symfony Messenger's bus and worker on its Redis transport. usage: php symfony_test.php URL URL URL

use Symfony\Component\DependencyInjection\ServiceLocator;
use Symfony\Component\EventDispatcher\EventDispatcher;
use Symfony\Component\Messenger\Bridge\Redis\Transport\RedisTransportFactory;
use Symfony\Component\Messenger\EventListener\SendFailedMessageForRetryListener;
use Symfony\Component\Messenger\EventListener\StopWorkerOnMessageLimitListener;
use Symfony\Component\Messenger\Handler\HandlersLocator;
use Symfony\Component\Messenger\MessageBus;
use Symfony\Component\Messenger\Middleware\HandleMessageMiddleware;
use Symfony\Component\Messenger\Middleware\SendMessageMiddleware;
use Symfony\Component\Messenger\Retry\MultiplierRetryStrategy;
use Symfony\Component\Messenger\Stamp\DelayStamp;
use Symfony\Component\Messenger\Transport\Sender\SendersLocator;
use Symfony\Component\Messenger\Transport\Serialization\PhpSerializer;
use Symfony\Component\Messenger\Worker;

foreach (['DependencyInjection', 'EventDispatcher', 'Messenger'] as $component) {
    require_once "Symfony/Component/$component/autoload.php";
}

[, $producerUrl, $workerUrl, $otherUrl] = $argv;
$expect = fn ($wanted, $found) => $wanted === $found ?: throw new Exception(json_encode([$wanted, $found]));
$connect = fn ($dsn) => (new RedisTransportFactory())->createTransport($dsn, [], new PhpSerializer());
$locate = fn ($service) => new ServiceLocator(['async' => fn () => $service]);

$senders = new SendersLocator(['*' => ['async']], $locate($connect("$producerUrl/messages")));
$producer = new MessageBus([new SendMessageMiddleware($senders)]);
$send = fn ($name, ...$stamps) => $producer->dispatch((object) ['name' => $name], $stamps);

// Runs a new worker for this many attempts, and returns the time at which each message was handled.
$work = function ($dsn, $attempts) use ($connect, $locate) {
    [$transport, $events, $handled, $failures] = [$connect($dsn), new EventDispatcher(), [], 0];
    $handler = function ($message) use (&$handled, &$failures) {
        if ($message->name === 'flaky' && $failures++ === 0) {
            throw new DomainException('first attempt');
        }
        $handled[$message->name] = microtime(true);
    };
    $retries = new SendFailedMessageForRetryListener($locate($transport), $locate(new MultiplierRetryStrategy()));
    $events->addSubscriber($retries);
    $events->addSubscriber(new StopWorkerOnMessageLimitListener($attempts));
    $bus = new MessageBus([new HandleMessageMiddleware(new HandlersLocator(['*' => [$handler]]))]);
    (new Worker(['async' => $transport], $bus, $events))->run();
    return $handled;
};

// The undelivered and the pending messages. Symfony 5.4 cannot count them; later versions use this command.
$redis = new Redis();
$redis->connect(parse_url($otherUrl, PHP_URL_HOST), parse_url($otherUrl, PHP_URL_PORT));
$count = function () use ($redis) {
    [$group] = $redis->xInfo('GROUPS', 'messages');
    return [$group['lag'], $group['pending']];
};

// A worker dies with a message. Its successor has the same consumer name, and gets that message first.
array_map($send, ['interrupted', 'next']);
$expect([2, 0], $count());
$connect("$workerUrl/messages")->get();
$expect([1, 1], $count());
$expect(['interrupted', 'next'], array_keys($work("$otherUrl/messages", 2)));

// A worker of another name claims the message once it has been idle for `redeliver_timeout`, an hour.
$send('abandoned');
$connect("$workerUrl/messages/symfony/dead")->get();
[[$id]] = $redis->xPending('messages', 'symfony', '-', '+', 1);
$redis->xClaim('messages', 'symfony', 'dead', 0, [$id], ['IDLE' => 3_600_000]);
$expect(['abandoned'], array_keys($work("$otherUrl/messages", 1)));
$expect([0, 0], $count());

$start = microtime(true);
$send('delayed', new DelayStamp(500));
$send('distant', new DelayStamp(3_600_000));
array_map($send, ['flaky', ...range(1, 10)]);
$handled = $work("$workerUrl/messages", 13);
$expect([], array_diff(['delayed', 'flaky', ...range(1, 10)], array_keys($handled)));
// Symfony rounds its deadlines down to milliseconds.
$expect([true, true], [$handled['delayed'] > $start + 0.499, $handled['flaky'] > $start + 0.999]);
$expect([[0, 0], 1], [$count(), $redis->zCard('messages__queue')]);
